"""Trains a linear model with TensorFlow, and saves it with tf.train.CheckpointManager."""

import argparse

import tensorflow as tf

STEPS_PER_SAVE = 200


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=100_000)
    args = parser.parse_args()

    weights = tf.Variable(tf.zeros([32]))
    step = tf.Variable(0)
    checkpoint = tf.train.Checkpoint(weights=weights, step=step)
    manager = tf.train.CheckpointManager(checkpoint, "checkpoints", max_to_keep=3)
    checkpoint.restore(manager.latest_checkpoint)

    while int(step) < args.steps:
        inputs = tf.random.normal([16, 32])
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(tf.reduce_sum(inputs * (weights - 1), axis=1)))
        weights.assign_sub(1e-4 * tape.gradient(loss, weights))
        if int(step.assign_add(1)) % STEPS_PER_SAVE == 0:
            manager.save()
            print(f"step {int(step)} loss {float(loss):.4f}")


if __name__ == "__main__":
    main()
