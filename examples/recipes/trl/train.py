"""Fine-tunes a LoRA adapter of a tiny, randomly initialized GPT-2 with TRL's SFTTrainer."""

import argparse
from typing import Any

from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    TrainerCallback,
    set_seed,
)
from trl import SFTConfig, SFTTrainer


class PrintFirstStep(TrainerCallback):
    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        print(f"starting at step {state.global_step}")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=2_000)
    parser.add_argument("--resume_from_checkpoint")
    args = parser.parse_args()

    set_seed(0)
    words = ["<end>", *map(str, range(100))]
    backend = Tokenizer(models.WordLevel({word: id for id, word in enumerate(words)}, "<end>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>")
    texts = [" ".join(map(str, range(start, start + 20))) + " " for start in range(80)]
    size = GPT2Config(vocab_size=len(words), n_positions=32, n_embd=64, n_layer=2, n_head=2)

    trainer = SFTTrainer(
        model=GPT2LMHeadModel(size),
        processing_class=tokenizer,
        train_dataset=Dataset.from_dict({"text": texts}),
        peft_config=LoraConfig(task_type="CAUSAL_LM"),
        callbacks=[PrintFirstStep()],
        args=SFTConfig(
            output_dir="out",
            max_steps=args.steps,
            save_steps=100,
            save_total_limit=2,
            use_cpu=True,
            bf16=False,
            report_to="none",
            disable_tqdm=True,
        ),
    )
    trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)
    trainer.save_model()


if __name__ == "__main__":
    main()
