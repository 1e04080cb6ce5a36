"""Turns texts into vectors with all-MiniLM-L6-v2, a model of Sentence Transformers under the Apache 2.0 licence."""

import os

MODEL = os.environ.get("MODEL", "sentence-transformers/all-MiniLM-L6-v2")  # or a folder that has it


class Encoder:
    def __init__(self):
        from transformers import AutoModel, AutoTokenizer

        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)
        self.model = AutoModel.from_pretrained(MODEL).requires_grad_(False)

    def encode(self, texts):
        """One row of length 1 for each text: the direction of the sum of its tokens' vectors."""
        tokens = self.tokenizer(list(texts), padding=True, truncation=True, return_tensors="pt")
        sums = (self.model(**tokens).last_hidden_state * tokens["attention_mask"][..., None]).sum(dim=1)
        return (sums / sums.norm(dim=1, keepdim=True)).numpy()
