"""The page that a run leaves (ftray/chaos/report): it goes in as a record, and the page is parsed."""

from __future__ import annotations

import re
from html.parser import HTMLParser

import pytest

from ftray.chaos.record import Check, Death, Fault, Phase, Run, Sample
from ftray.chaos.report import figures
from ftray.chaos.report.markup import tag
from ftray.chaos.report.page import ROWS_MAX, render
from ftray.chaos.report.style import DARK, LIGHT

EMPTY = {"meta", "link"}
NASTY = "<script>alert(1)</script> & \"'><img src=x onerror=1> \x1b[31m \u202e \ud800 ]]> -->"

TEXT_ON = [(name, ground) for name in ("text", "quiet", "good", "bad", "open") for ground in ("page", "panel")]
"""(text, background) pairs."""
MARKS_ON = [(name, "panel") for name in ("fault", "felt", "gone", "tasks", "writes")]
"""(mark, background) pairs."""


class Page(HTMLParser):
    """What is in a page. Elements that are not closed in order are errors."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.words: list[str] = []
        self._open: list[str] = []
        self.feed(text)
        self.close()
        assert not self._open

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))
        if tag not in EMPTY:
            self._open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self._open[-1:] != ["style"]:
            self.words.append(data)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.words).split())

    def of_class(self, name: str) -> list[dict[str, str | None]]:
        return [attributes for _, attributes in self.elements if name in (attributes.get("class") or "").split()]


def a_run(text: str = "something") -> Run:
    """One in which everything is there, with `text` wherever users and programs have a say."""
    return Run(
        suite=text, about=text, seed=7, command=f"ftray chaos run {text} --seed 7", began="2026-01-01T00:00:00+00:00",
        machine={text: text}, workload=text, cluster="1 head, 2 nodes", duration_s=4, outcome="failed", error=text,
        phases=[Phase("start", 0, 1000), Phase("faults", 1000, 5000), Phase("check", 5000, None)],
        faults=[
            Fault(0, 0, "kill", "worker", 0, 1500, f"worker 12, {text}", [12], 1600, 40, f"{text} began again", 30),
            Fault(1, 0, "kill", "worker", 0, 2500, "worker 13", [13], 2600, 700, "a task began again", 30),
            Fault(2, 1, "power", "heads", 900, why_not=text),
            Fault(3, 2, "freeze", "node", 900, 2000, "node 1", [14], 2500),
        ],
        samples=[Sample(1000.0 + 100 * at, at * 10, at) for at in range(40)],
        checks=[Check("leaks", "held", "none"), Check("results", "failed", text, [text, "two\nlines"])],
        deaths=[Death(1510, text, 12, text)], lost=[Death(1500, "worker", 13, text)], notes=[text],
    )  # fmt: skip


def test_a_page_says_what_happened_in_words() -> None:
    text = Page(render(a_run(), "run.json")).text
    for words in (
        "Checks failed", "ftray chaos run something --seed 7", "Injected 3 faults of 4 planned",
        "2 recoveries: median 370 ms, max 700 ms", "kill worker 2 of 2", "power heads 0 of 1",
        "not injected: something", "run.json", "1 head, 2 nodes", "up to 100 per second, 390 in total",
    ):  # fmt: skip
        assert words in text, words
    assert text.index("results : something") < text.index("leaks : none"), "what failed comes first"


def test_what_users_and_programs_say_stays_text() -> None:
    found = Page(render(a_run(NASTY), NASTY))
    plain = Page(render(a_run(), "run.json"))
    assert [name for name, _ in found.elements] == [name for name, _ in plain.elements]
    assert [set(attributes) for _, attributes in found.elements] == [set(each) for _, each in plain.elements]
    assert found.text.count("<script>alert(1)</script>") >= 10
    assert not set("\x1b\u202e\ud800") & set(found.text)
    render(a_run(NASTY), NASTY).encode()


def test_the_page_loads_and_runs_nothing() -> None:
    text = render(a_run(), "run.json")
    page = Page(text)
    policies = [attributes.get("content") for name, attributes in page.elements if name == "meta"]
    assert any(policy and policy.startswith("default-src 'none'") for policy in policies)
    assert not {"script", "img", "iframe", "object", "a"} & {name for name, _ in page.elements}
    assert not re.search(r"url\(|@import|https?:", text)
    assert [attributes["href"] for name, attributes in page.elements if name == "link"] == ["data:,"]


def test_all_pictures_have_a_text_that_says_the_same() -> None:
    pictures = [attributes for _, attributes in Page(render(a_run(), "")).elements if attributes.get("role") == "img"]
    labels = [attributes["aria-label"] for attributes in pictures]
    assert labels[:2] == ["freeze node at 2.0 s", "kill worker at 1.5, 2.5 s"]
    assert labels[2] == "power heads: none was injected"
    assert "100 per second in the phase 'faults'" in (labels[3] or "")
    assert len(labels) == 5


def test_what_is_drawn_lies_where_it_happened() -> None:
    page = Page(render(a_run(), ""))
    made = [mark["style"] for mark in page.of_class("fault") if "style" in mark]
    assert made == ["left:40.00%", "left:30.00%", "left:50.00%"]
    assert [mark["style"] for mark in page.of_class("gone") if "style" in mark] == ["left:40.00%;width:10.00%"]
    felt = [mark["style"] for mark in page.of_class("felt") if "style" in mark]
    assert felt == ["left:30.00%;width:0.80%", "left:50.00%;width:14.00%"]


@pytest.mark.parametrize(
    "run",
    [
        Run(suite="x", seed=1, command="", began="", outcome="broken", error="no\nroom"),
        Run(suite="x", seed=1, command="", began="", outcome="interrupted", phases=[Phase("start", 0)]),
        Run(suite="x", seed=1, command="", began="", phases=[Phase("start", 0, 0)], samples=[Sample(0, 0, 0)] * 3),
    ],
)
def test_a_run_that_has_not_come_far_has_a_page_too(run: Run) -> None:
    text = Page(render(run, "")).text
    assert "faults" not in text.partition("To repeat this run")[0].replace("other than the faults", "")
    assert ("no room" in text) is bool(run.error)


def test_the_page_of_a_long_run_stays_small() -> None:
    run = a_run()
    run.phases[-1].end_ms = 1e9
    run.faults = [
        Fault(at, 0, "kill", "worker", 0, at * 1e4, "worker", [at], at * 1e4 + 50, 20, "it went on")
        for at in range(100_000)
    ]
    run.samples = [Sample(at * 1e4, at, at) for at in range(100_000)]
    run.deaths = [Death(1, "worker", 1, "SIGKILL")] * 100_000
    page = render(run, "run.json")
    assert len(page) < 400_000
    assert f"and {100_000 - ROWS_MAX:,} more" in page


def test_rates_count_what_was_done_in_between() -> None:
    samples = [Sample(0, 0, 0), Sample(1000, 10, 0), Sample(2000, 10, 0), Sample(4000, 50, 0)]
    assert figures.rates(samples, "tasks", 100)[-1] == (3500, 4000, 20)
    assert [rate.per_s for rate in figures.rates(samples, "tasks", 4)] == [10, 0, 20, 20]
    assert figures.rates(samples[:1], "tasks", 4) == []
    assert figures.rate_in(samples, "tasks", Phase("faults", 500, 2500)) == 0
    assert figures.rate_in(samples, "tasks", Phase("faults", 500, 1500)) is None


def test_recovery_times_are_counted_between_bounds() -> None:
    assert figures.buckets([]) == []
    assert figures.buckets([15, 20, 90, 20_000]) == [
        (10, 20, 2), (20, 50, 0), (50, 100, 1), (100, 200, 0), (200, 500, 0), (500, 1000, 0), (1000, 2000, 0),
        (2000, 5000, 0), (5000, 10_000, 0), (10_000, float("inf"), 1),
    ]  # fmt: skip


@pytest.mark.parametrize(("length", "step"), [(50, 10), (7, 1), (0.5, 0.1), (604_800, 100_000)])
def test_ticks_are_round(length: float, step: float) -> None:
    assert figures.step_for(length, 7) == pytest.approx(step)


def _light(colour: str) -> float:
    """Relative luminance, as WCAG has it."""
    parts = [int(colour[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    red, green, blue = (part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def contrast(one: str, other: str) -> float:
    dark, bright = sorted((_light(one), _light(other)))
    return (bright + 0.05) / (dark + 0.05)


@pytest.mark.parametrize("colours", [LIGHT, DARK])
def test_colours_have_enough_contrast(colours: dict[str, str]) -> None:
    """WCAG 2.1, level AA: 4.5 for text, 3 for what is drawn."""
    assert contrast("#ffffff", "#000000") == pytest.approx(21)
    for pairs, least in ((TEXT_ON, 4.5), (MARKS_ON, 3.0)):
        for name, ground in pairs:
            assert contrast(colours[name], colours[ground]) >= least, (name, ground)


def test_elements_are_written_as_html_has_them() -> None:
    made = tag("p", "a < b", tag("i", class_="x"), aria_label='"', title=None)
    assert made == '<p aria-label="&quot;">a &lt; b<i class="x"></i></p>'
    assert tag("meta", name="x") == '<meta name="x">'
