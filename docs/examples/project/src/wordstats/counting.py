"""The tasks. Importing this module starts nothing."""

import re
from collections import Counter

import ftray


def split_words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


@ftray.remote
def count_words(text: str) -> Counter[str]:
    return Counter(split_words(text))


def count_all(texts: list[str]) -> Counter[str]:
    counts = [count_words.remote(text) for text in texts]
    return sum(ftray.get(counts), Counter())
