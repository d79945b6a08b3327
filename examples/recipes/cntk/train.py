"""Trains a small network with CNTK's data-parallel learner, and overwrites one checkpoint."""

import argparse
import os

import cntk
import numpy as np

STEPS_PER_SAVE = 2_000
CHECKPOINT = "checkpoints/trainer.dnn"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=100_000)
    args = parser.parse_args()

    features, target = cntk.input_variable(32), cntk.input_variable(1)
    model = cntk.layers.Dense(1)(cntk.layers.Dense(64, cntk.relu)(features))
    learner = cntk.momentum_sgd(model.parameters, lr=0.001, momentum=0.9)
    learner = cntk.distributed.data_parallel_distributed_learner(learner)
    trainer = cntk.Trainer(model, (cntk.squared_error(model, target), None), [learner])
    rank = cntk.distributed.Communicator.rank()

    os.makedirs("checkpoints", exist_ok=True)
    last_step = 0
    if os.path.exists(CHECKPOINT):
        last_step = trainer.restore_from_checkpoint(CHECKPOINT)["step"]
    print(f"starting at step {last_step}")

    for step in range(last_step + 1, args.steps + 1):
        inputs = np.random.default_rng([step, rank]).normal(size=(16, 32)).astype("float32")
        trainer.train_minibatch({features: inputs, target: inputs.sum(1, keepdims=True)})
        if step % STEPS_PER_SAVE == 0:
            # Every rank calls this, and the first one writes the files.
            trainer.save_checkpoint(CHECKPOINT, {"step": step})
            if rank == 0:
                print(f"step {step} loss {trainer.previous_minibatch_loss_average:.4f}")
    if rank == 0:
        model.save("checkpoints/model.dnn")
    cntk.distributed.Communicator.finalize()


if __name__ == "__main__":
    main()
