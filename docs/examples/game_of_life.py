"""The game of life on several actors: each holds a strip of the board and gets its neighbours' edge rows."""

import numpy as np

import ftray as ray

SIZE = 24
STRIPS = 3
STEPS = 40


@ray.remote
class Strip:
    def __init__(self, rows):
        self.rows = rows

    def edges(self):
        """The first row, and the last."""
        return self.rows[0], self.rows[-1]

    def step(self, above, below):
        """Advances one generation. `above` and `below` are the neighbours' edges; one row of each is used."""
        board = np.vstack([above[1], self.rows, below[0]])
        around = sum(
            np.roll(board, (down, right), axis=(0, 1)) for down in (-1, 0, 1) for right in (-1, 0, 1) if down or right
        )[1:-1]
        self.rows = ((around == 3) | ((around == 2) & (self.rows == 1))).astype(int)

    def get(self):
        return self.rows


def show(board):
    print("\n".join("".join(".#"[cell] for cell in row) for row in board))


board = np.zeros((SIZE, SIZE), int)
board[1:4, 1:4] = [[0, 1, 0], [0, 0, 1], [1, 1, 1]]  # a glider
show(board[:5, :5])

strips = [Strip.remote(rows) for rows in np.split(board, STRIPS)]
for _ in range(STEPS):
    # Actor calls run in order, so all edges are read before the step.
    edges = [strip.edges.remote() for strip in strips]
    for number, strip in enumerate(strips):
        strip.step.remote(edges[number - 1], edges[(number + 1) % STRIPS])

board = np.vstack(ray.get([strip.get.remote() for strip in strips]))
print(f"after {STEPS} steps it is {STEPS // 4} cells further:")
show(board[STEPS // 4 : STEPS // 4 + 5, STEPS // 4 : STEPS // 4 + 5])
