"""A tree of actors: each creates its children, splits the work among them, and sums their results."""

import ftray as ray

FANOUT = 3


@ray.remote(num_cpus=0)
class Office:
    """Counts votes, or delegates the count to its branches if it has any."""

    def __init__(self, name, levels):
        self.name = name
        self.branches = [Office.remote(f"{name}.{number}", levels - 1) for number in range(FANOUT if levels else 0)]

    def names(self):
        below = ray.get([branch.names.remote() for branch in self.branches])
        return [self.name, *(name for names in below for name in names)]

    def count(self, votes):
        if not self.branches:
            return {choice: votes.count(choice) for choice in sorted(set(votes))}
        shares = [votes[number::FANOUT] for number in range(FANOUT)]
        counted = ray.get([branch.count.remote(share) for branch, share in zip(self.branches, shares)])
        total = {}
        for part in counted:
            for choice, times in part.items():
                total[choice] = total.get(choice, 0) + times
        return total


head = Office.remote("head", levels=2)
names = ray.get(head.names.remote())
print(f"{len(names)} offices, the last is {names[-1]}")

votes = ["tea" if number % 7 < 3 else "coffee" for number in range(70_000)]
print(ray.get(head.count.remote(votes)))
