"""Trains a small network with ChainerMN, whose checkpointer saves one file per rank."""

import argparse

import chainer
import chainermn
import numpy as np

STEPS_PER_SAVE = 1_000


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=50_000)
    args = parser.parse_args()

    comm = chainermn.create_communicator("naive")
    layers = [chainer.links.Linear(32, 64), chainer.functions.relu, chainer.links.Linear(64, 1)]
    model = chainer.Sequential(*layers)
    with_loss = chainer.links.Classifier(model, lossfun=chainer.functions.mean_squared_error)
    with_loss.compute_accuracy = False
    optimizer = chainermn.create_multi_node_optimizer(chainer.optimizers.Adam(), comm)
    optimizer.setup(with_loss)

    inputs = np.random.default_rng(comm.rank).normal(size=(1_000, 32)).astype("float32")
    dataset = chainer.datasets.TupleDataset(inputs, inputs.sum(1, keepdims=True))
    batches = chainer.iterators.SerialIterator(dataset, batch_size=16)
    updater = chainer.training.StandardUpdater(batches, optimizer)
    trainer = chainer.training.Trainer(updater, (args.steps, "iteration"), out="checkpoints")
    checkpointer = chainermn.create_multi_node_checkpointer("mlp", comm, path="checkpoints")
    checkpointer.maybe_load(trainer, optimizer)
    trainer.extend(checkpointer, trigger=(STEPS_PER_SAVE, "iteration"))
    print(f"starting at step {updater.iteration}")

    trainer.run()
    if comm.rank == 0:
        chainer.serializers.save_npz("checkpoints/model.npz", model)


if __name__ == "__main__":
    main()
