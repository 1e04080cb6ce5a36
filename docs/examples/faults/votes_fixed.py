"""Counts ballots by district, and reports them to a durable tally.

Fix: a report replaces its district's count instead of adding to the total.
"""

import ftray


@ftray.remote(durable=True)
class Tally:
    def __init__(self):
        self.votes = {}

    def report(self, district, votes):
        self.votes[district] = votes

    def total(self):
        return sum(self.votes.values())


@ftray.remote
def count(tally, district, ballots):
    ftray.get(tally.report.remote(district, ballots.count("yes")))


ftray.init()
tally = Tally.remote()
ftray.get([count.remote(tally, district, ["yes", "no"] * (district + 5)) for district in range(10)])
print(f"{ftray.get(tally.total.remote())} voted yes")
