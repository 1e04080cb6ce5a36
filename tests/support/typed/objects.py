"""References and what takes them."""

from __future__ import annotations

import asyncio
from typing import reveal_type

import ftray
from ftray.util import ActorPool, as_completed, map_unordered


@ftray.remote
def text(n: int) -> str:
    return str(n)


@ftray.remote
def number(n: int) -> int:
    return n


word, seven = text.remote(7), number.remote(7)
reveal_type(ftray.put([1]))  # is ObjectRef[list[int]]
reveal_type(ftray.get(word, timeout=3))  # is str
reveal_type(ftray.get([word, word]))  # is list[str]

# Values of several types.
a, b = ftray.get([word, seven])
print(a.upper(), b + 1)
pair = [word, seven]
a, b = ftray.get(pair)
print(a.upper(), b + 1)

# A value is not there before `get`.
word.upper()  # wrong
seven + 1  # wrong
wrong: int = seven  # wrong
ftray.get(7)  # wrong
ftray.wait(word)  # wrong

refs = [text.remote(n) for n in range(9)]
while refs:
    ready, refs = ftray.wait(refs, num_returns=2, timeout=1.5)
    reveal_type(ready)  # is list[ObjectRef[str]]
    ftray.cancel(refs[0], force=True)
some, rest = ftray.wait([word, seven])
reveal_type(ftray.get(some))  # is list[Any]

reveal_type(word.future())  # is Future[str]
for value in as_completed(refs):
    reveal_type(value)  # is str
for result in map_unordered(number, [1, 2]):
    reveal_type(result)  # is int
pool = ActorPool([ftray.get_actor("a")])
for each in pool.map(lambda actor, n: actor.double.remote(n), [1, 2]):
    print(each + 1)


async def main() -> None:
    reveal_type(await word)  # is str
    both = await asyncio.gather(word, seven)
    reveal_type(both)  # is tuple[str, int]
    await asyncio.wait_for(word, 1)
