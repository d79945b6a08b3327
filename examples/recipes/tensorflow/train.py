"""Trains a linear model on several TensorFlow workers, and saves it with CheckpointManager."""

import argparse

import tensorflow as tf

STEPS_PER_SAVE = 1_000


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=50_000)
    args = parser.parse_args()

    strategy = tf.distribute.MultiWorkerMirroredStrategy()
    is_chief = strategy.extended.should_checkpoint
    model = tf.Module()
    with strategy.scope():
        model.weights = tf.Variable(tf.zeros([32]), aggregation=tf.VariableAggregation.MEAN)
    step = tf.Variable(0)
    checkpoint = tf.train.Checkpoint(model=model, step=step)
    manager = tf.train.CheckpointManager(checkpoint, "checkpoints", max_to_keep=3)
    checkpoint.restore(manager.latest_checkpoint)
    print(f"starting at step {int(step)}")

    @tf.function
    def train_step() -> tf.Tensor:
        return strategy.reduce("mean", strategy.run(train_replica), axis=None)

    def train_replica() -> tf.Tensor:
        inputs = tf.random.normal([16, 32])
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(tf.reduce_sum(inputs * (model.weights - 1), axis=1)))
        model.weights.assign_sub(1e-4 * tape.gradient(loss, model.weights))
        return loss

    while int(step) < args.steps:
        loss = train_step()
        if int(step.assign_add(1)) % STEPS_PER_SAVE == 0 and is_chief:
            manager.save()
            print(f"step {int(step)} loss {float(loss):.4f}")
    if is_chief:
        tf.saved_model.save(model, "checkpoints/model")


if __name__ == "__main__":
    main()
