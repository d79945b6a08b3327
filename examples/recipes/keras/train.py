"""Trains a small network with Keras, whose BackupAndRestore callback saves after each epoch."""

import argparse

import keras
import numpy as np


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=30)
    args = parser.parse_args()

    inputs = np.random.default_rng(0).normal(size=(50_000, 32)).astype("float32")
    layers = [keras.Input((32,)), keras.layers.Dense(64, "relu"), keras.layers.Dense(1)]
    model = keras.Sequential(layers)
    model.compile("adam", "mse")
    backup = keras.callbacks.BackupAndRestore("backup")
    announce = keras.callbacks.LambdaCallback(
        on_train_begin=lambda _: print(f"starting at step {int(model.optimizer.iterations)}")
    )
    callbacks = [backup, announce]
    model.fit(inputs, inputs.sum(1), epochs=args.epochs, callbacks=callbacks, verbose=2)
    model.save("model.keras")


if __name__ == "__main__":
    main()
