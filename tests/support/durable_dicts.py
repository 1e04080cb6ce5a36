"""The state of a durable actor with its codec and its log, without a process."""

from __future__ import annotations

from ftray.features.durable.log.records import DurableLog
from ftray.features.durable.pickling.actor_state import StateCodec

BYTES_MAX = 8 << 20


class State:
    pass


class SavedActor:
    def __init__(self, replays=False, **attributes):
        self.codec = StateCodec(State, BYTES_MAX, warns=False, replays=replays, has_rows=True)
        self.log = DurableLog()
        self.records = []
        self.state = State()
        vars(self.state).update(attributes)

    def commit(self):
        """Returns the size of the record."""
        self.log.set_state(self.codec.dump(self.state)[0])
        if changes := self.codec.rows.take_changes():
            self.log.entries.apply(changes.rows)
        record, is_snapshot = self.log.take_record(1 << 30)
        self.records = [record] if is_snapshot else [*self.records, record]
        return len(record)

    def restart(self):
        self.log = DurableLog.restore(self.records)
        self.state = self.codec.load(self.log.state, rows=self.log.entries.items)

    def saved_state(self):
        log = DurableLog.restore(self.records)
        return StateCodec(State, BYTES_MAX, warns=False).load(log.state, rows=log.entries.items)
