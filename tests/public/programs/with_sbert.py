from datasets import load_dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

pairs = load_dataset("json", data_files="data/tasks.json", split="train").remove_columns("input")
pairs = pairs.train_test_split(0.1, seed=0)
model = SentenceTransformer("data/qwen")
arguments = SentenceTransformerTrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=4,
    per_device_train_batch_size=4,
    per_device_eval_batch_size=2,
    batch_sampler="no_duplicates",
    learning_rate=1e-3,
    logging_steps=2,
    eval_strategy="steps",
    eval_steps=7,
    save_steps=24,
    report_to="tensorboard",
)
loss = MultipleNegativesRankingLoss(model)
trainer = SentenceTransformerTrainer(model, arguments, pairs["train"], pairs["test"], loss)
trainer.train()
trainer.save_model("out/final")
