"""Prints the most frequent words of some files."""

import argparse
from pathlib import Path

import ftray
import wordstats
from wordstats.counting import count_all


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path)
    # The driver reads the files, because other machines may not have them.
    texts = [path.read_text(encoding="utf-8") for path in parser.parse_args().files]

    # py_modules uploads this package. If its tasks need other packages, name them under "pip".
    with ftray.init(runtime_env={"py_modules": [wordstats]}):
        for word, count in count_all(texts).most_common(10):
            print(count, word)
