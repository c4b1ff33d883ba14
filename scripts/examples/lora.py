"""Fine-tunes a model of Hugging Face with LoRA, and exports the adapter: `train`.

    python scripts/examples/lora.py

It downloads DistilGPT-2 (340 MB), and teaches it Python from the source of the standard library.
On a CPU, it took 100 s. The loss of the first batch is 4.2, and it ends with:

    validation loss: 2.841
"""

import research


def main(model="distilbert/distilgpt2", text="python_stdlib", steps=20):
    """Fine-tunes a model of the Hub or in a folder. `text` can be your file, folder or pattern."""
    experiment = research.Experiment(
        model=research.HuggingFace(model),  # with its weights and its tokenizer
        adapter=research.LoRA(rank=8),
        data=research.TextConfig(source=text, context=32, batch=8),
        optimizer=research.AdamW(learning_rate=2e-3, warmup_steps=0),
        sharding=research.ShardingConfig(plan="estimated"),  # chooses a mesh for the devices
        run=research.RunConfig(steps=steps, log_every=5, evaluate_batches=4, sample_tokens=0),
    )
    run = research.train(experiment, name="lora", if_exists="resume")
    research.export(run, "runs/lora_adapter", only_adapter=True)  # `peft` reads this folder
    print(f"validation loss: {run.metrics['validation_loss'][-1]:.3f}")


if __name__ == "__main__":
    main()
