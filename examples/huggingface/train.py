"""Trains a tiny GPT-2 to count, with the Hugging Face Trainer. Nothing is downloaded."""

import gc
import os

import torch
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    HfArgumentParser,
    Trainer,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint

VOCABULARY = 64
LENGTH = 32


def main() -> None:
    (args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
    set_seed(args.seed)
    sequences = [(torch.arange(LENGTH) + start) % VOCABULARY for start in range(400)]
    data = [{"input_ids": tokens, "labels": tokens} for tokens in sequences]
    config = GPT2Config(
        vocab_size=VOCABULARY,
        n_positions=LENGTH,
        n_embd=32,
        n_layer=2,
        n_head=2,
        bos_token_id=0,
        eos_token_id=0,
    )
    trainer = Trainer(model=GPT2LMHeadModel(config), args=args, train_dataset=data)

    checkpoint = args.resume_from_checkpoint
    if checkpoint is None and os.path.isdir(args.output_dir):
        checkpoint = get_last_checkpoint(args.output_dir)
    print(f"resuming from {checkpoint}")
    trainer.train(resume_from_checkpoint=checkpoint)
    trainer.save_model("model")


if __name__ == "__main__":
    main()
    # Gloo's threads can abort the exiting interpreter unless the process group is destroyed. The
    # model must be freed first, or its destructor can deadlock with those threads.
    gc.collect()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
