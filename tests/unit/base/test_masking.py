"""The values of `env_vars` in the text that viewers are served."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from ftray.base.masking import Mask, values_to_hide
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.raylet.admin.job_log_files import JobLogFiles
from ftray.raylet.session.log_folder import read_chunk

SECRET = "made-up-secret"


def mask_of(**variables: str) -> Mask:
    return Mask(values_to_hide(variables))


def test_short_value_is_hidden_only_if_its_name_suggests_a_secret() -> None:
    mask = mask_of(STAGE="test", DB_PASSWORD="1234", REGION="north-east")
    assert mask.data(b"test 1234 north-east") == b"test **** **********"


def test_secret_that_its_name_marks_is_hidden_without_being_known() -> None:
    text = b"API_KEY=abcd x --db-password efgh --token --fast {'AWS_SECRET_ACCESS_KEY': 'ijkl'} KeyError: 'name'"
    assert mask_of().data(text) == text.replace(b"abcd", b"****").replace(b"efgh", b"****").replace(b"ijkl", b"****")


def test_value_is_hidden_however_python_prints_it() -> None:
    variables = {"A": 'quote"and\\slash-ä', "B": "first-line\nsecond-line"}
    printed = f"{variables} {json.dumps(variables)} {variables['A']}\n(task) first-line\n(task) second-line".encode()
    masked = mask_of(**variables).data(printed)
    assert not any(word in masked for word in (b"quote", b"slash", b"line"))
    assert masked.count(b"\n") == 2


def test_credentials_in_urls_are_hidden() -> None:
    assert mask_of().data(b"s3://me:word@host/a?token=abc&b=1") == b"s3://*******@host/a?token=***&b=1"


@given(st.lists(st.text("ab", min_size=4, max_size=12), max_size=4), st.text("ab", max_size=60))
def test_exactly_the_occurrences_of_values_are_hidden(values: list[str], text: str) -> None:
    covered = {at + n for x in values for at in range(len(text)) if text.startswith(x, at) for n in range(len(x))}
    expected = "".join("*" if at in covered else char for at, char in enumerate(text))
    assert Mask(each.encode() for each in values).data(text.encode()) == expected.encode()


def test_only_free_text_of_a_record_is_masked() -> None:
    cause = DeathCauseRecord(node_id=SECRET, stderr_tail=["ä", f"{SECRET}!"], reason=SECRET)
    masked = DeathCauseRecord(node_id=SECRET, stderr_tail=["ä", "*" * 14 + "!"], reason="*" * 14)
    record = {"cause": cause, "metadata": {"client_id": SECRET}, "data": SECRET.encode()}
    assert mask_of(A=SECRET).fields(record) == {"cause": masked, "metadata": {"client_id": "*" * 14}, "data": b"*" * 14}


def test_reading_a_log_byte_by_byte_reveals_nothing_in_data_or_cursors(tmp_path: Path) -> None:
    def chunks(secret: str) -> list[object]:
        (tmp_path / "a.log").write_text(f"A={secret}\n")
        return [
            read_chunk(str(tmp_path), "a.log", offset=n, size_bytes_max=1, mask=mask_of(A=secret)) for n in range(17)
        ]

    assert chunks(SECRET) == chunks(SECRET.upper())


def test_value_that_spans_two_files_of_a_jobs_log_is_hidden(tmp_path: Path) -> None:
    files = JobLogFiles(str(tmp_path), 10, 1 << 20)
    for offset, data in ((100, b"A=made-up"), (109, b"-secret\n")):
        files.write("job", offset, data, 9, 10)
    read = partial(files.read_span, "job")
    assert [mask_of(A=SECRET).part(read, 9, offset) for offset in (100, 109)] == [b"A=*******", b"*******\n"]
