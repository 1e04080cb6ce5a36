"""A best-fit allocator for the arena that prefers memory already touched.

Role: pure. It allocates offset ranges and never accesses the memory.

Rules:
- Sizes are rounded up to whole pages, so that each object can be mapped separately.
- **Warm first.** The first touch of a shared memory page costs twenty times more than a copy into it. Everything below
  the high-water mark has been allocated before and counts as warm. An allocation goes above the mark only if no free
  block below fits, and then includes any free block that ends at the mark, to touch as little as possible.
- The smallest warm block that fits is used. Ties go to the one freed last, which is likeliest to be in the CPU cache.
- Adjacent free blocks are always merged, so fragmentation never outlives its cause.

Free blocks are indexed by size in a two-level bitmap (integers as bit sets). Each level is about the square root of the
arena's page count wide: 2 KB for a terabyte. Each operation takes a few dictionary steps and shifts, for any number of
blocks.

Rejected: a sorted list of blocks (linear updates, noticeable with 100,000 blocks); power-of-two size classes (they
waste half of a large block, and objects can be gigabytes); a buddy system (the same, and it cannot merge odd
neighbours).
"""

from __future__ import annotations

from typing import Final

PAGE_BYTES: Final = 4096


class AllocatorError(ValueError):
    """An invalid size or offset: double free, never allocated, or not positive. Nothing was changed."""


class Allocator:
    """Allocates ranges of `capacity_bytes`, in multiples of `alignment` bytes.

    A remainder smaller than `alignment` is unused. Raises AllocatorError for a capacity below one `alignment`, or an
    alignment that is not positive.
    """

    __slots__ = (
        "alignment", "capacity_bytes", "_ends", "_free", "_mark", "_pages", "_shift", "_sizes", "_top", "_used",
        "_used_pages", "_words",
    )  # fmt: skip

    def __init__(self, capacity_bytes: int, alignment: int = PAGE_BYTES) -> None:
        if alignment <= 0 or capacity_bytes < alignment:
            raise AllocatorError(f"an arena of {capacity_bytes} bytes is too small for one block of {alignment}")
        self.alignment = alignment
        self._pages = capacity_bytes // alignment
        self.capacity_bytes = self._pages * alignment
        self._used: dict[int, int] = {}
        """Pages of each allocated block, by its first page."""
        self._used_pages = 0
        self._mark = 0
        """The high-water mark: the first page never allocated."""
        self._free: dict[int, int] = {}
        """Pages of each free block below the mark, by its first page."""
        self._ends: dict[int, int] = {}
        """The first page of each free block, by the page after its last."""
        self._sizes: dict[int, dict[int, None]] = {}
        """The first pages of free blocks of each size, in the order freed."""
        self._shift = max(6, self._pages.bit_length() // 2)
        self._words: dict[int, int] = {}
        """Bit sets of the sizes in use, `1 << _shift` sizes to a word."""
        self._top = 0
        """Bit set of the words that are not empty."""

    # --- operations --------------------------------------------------------------------------------------------------

    def allocate(self, size: int) -> int | None:
        """The offset of `size` bytes, rounded up to pages, or None if no block is large enough.

        Raises AllocatorError for a size that is not positive.
        """
        if size <= 0:
            raise AllocatorError(f"can't allocate {size} bytes")
        pages = -(-size // self.alignment)
        found = self._smallest(pages)
        if found:
            start = next(reversed(self._sizes[found]))
            self._remove(start, found)
            if found > pages:
                self._insert(start + pages, found - pages)
        else:
            start = self._ends.get(self._mark, self._mark)
            if pages > self._pages - start:
                return None
            if start != self._mark:
                self._remove(start, self._mark - start)
            self._mark = start + pages
        self._used[start] = pages
        self._used_pages += pages
        return start * self.alignment

    def free(self, offset: int) -> None:
        """Frees an offset from `allocate`. Raises AllocatorError, and changes nothing, for any other offset."""
        start, rest = divmod(offset, self.alignment)
        pages = 0 if rest else self._used.pop(start, 0)
        if not pages:
            raise AllocatorError(f"offset {offset} is not allocated")
        self._used_pages -= pages
        before = self._ends.get(start)
        after = self._free.get(start + pages)
        if after is not None:
            self._remove(start + pages, after)
            pages += after
        if before is not None:
            self._remove(before, start - before)
            pages += start - before
            start = before
        self._insert(start, pages)

    def split(self, offset: int, size: int) -> None:
        """Makes the first `size` bytes of an allocated block, rounded up to pages, and its rest two allocated blocks.

        Raises AllocatorError, and changes nothing, unless a block of at least that size begins at `offset`.
        """
        start, rest = divmod(offset, self.alignment)
        pages = -(-size // self.alignment)
        whole = 0 if rest else self._used.get(start, 0)
        if not 0 < pages <= whole:
            raise AllocatorError(f"no block of {size} bytes is allocated at offset {offset}")
        if pages < whole:
            self._used[start] = pages
            self._used[start + pages] = whole - pages

    def allocate_before(self, offset: int) -> int | None:
        """Allocates the whole free block that ends at `offset`, and returns its offset. None if there is none."""
        end = offset // self.alignment
        start = self._ends.get(end)
        if start is None:
            return None
        self._remove(start, end - start)
        self._used[start] = end - start
        self._used_pages += end - start
        return start * self.alignment

    def join(self, offset: int) -> None:
        """Undoes `split`: the allocated block at `offset` takes in the allocated block that follows it."""
        start = offset // self.alignment
        self._used[start] += self._used.pop(start + self._used[start])

    # --- statistics --------------------------------------------------------------------------------------------------

    @property
    def used_bytes(self) -> int:
        """Allocated bytes, in whole pages."""
        return self._used_pages * self.alignment

    @property
    def free_bytes(self) -> int:
        """Unallocated bytes, across all blocks."""
        return (self._pages - self._used_pages) * self.alignment

    @property
    def biggest_free_bytes(self) -> int:
        """The largest size that `allocate` can satisfy."""
        return max((self._pages - self._ends.get(self._mark, self._mark)) * self.alignment, self.biggest_warm_bytes)

    @property
    def biggest_warm_bytes(self) -> int:
        """The size of the largest free block below the high-water mark."""
        if not self._top:
            return 0
        word = self._top.bit_length() - 1
        return ((word << self._shift) + self._words[word].bit_length() - 1) * self.alignment

    def rounded(self, size: int) -> int:
        """`size` rounded up to pages."""
        return -(-size // self.alignment) * self.alignment

    # --- the index by size -------------------------------------------------------------------------------------------

    def _smallest(self, pages: int) -> int:
        """The smallest size of a free block of at least `pages`, or 0."""
        word = pages >> self._shift
        bit = pages & (1 << self._shift) - 1
        bits = self._words.get(word, 0) >> bit
        if bits:
            return pages + (bits & -bits).bit_length() - 1
        words = self._top >> word + 1
        if not words:
            return 0
        word += (words & -words).bit_length()
        bits = self._words[word]
        return (word << self._shift) + (bits & -bits).bit_length() - 1

    def _insert(self, start: int, pages: int) -> None:
        self._free[start] = pages
        self._ends[start + pages] = start
        starts = self._sizes.get(pages)
        if starts is not None:
            starts[start] = None
            return
        self._sizes[pages] = {start: None}
        word = pages >> self._shift
        bits = self._words.get(word, 0)
        self._words[word] = bits | 1 << (pages & (1 << self._shift) - 1)
        if not bits:
            self._top |= 1 << word

    def _remove(self, start: int, pages: int) -> None:
        del self._free[start]
        del self._ends[start + pages]
        starts = self._sizes[pages]
        del starts[start]
        if starts:
            return
        del self._sizes[pages]
        word = pages >> self._shift
        bits = self._words[word] & ~(1 << (pages & (1 << self._shift) - 1))
        if bits:
            self._words[word] = bits
        else:
            del self._words[word]
            self._top &= ~(1 << word)
