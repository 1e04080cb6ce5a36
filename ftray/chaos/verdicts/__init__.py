"""Verdicts on a user's program, shared by `ftray chaos run` and `ftray sim run`.

Role: pure. `observation` says what one run did, `lines` and `template` learn from undisturbed runs what varies anyway,
`comparison` applies that to whole outputs, logs and files, and `written` to the files that nobody has named.
`diagnosis` names culprit and remedy from the `facts`. `repeats` compares attempts and replays, `restarts` and
`resumed_output` cover a restart of the driver, and `judge` joins them all.
"""
