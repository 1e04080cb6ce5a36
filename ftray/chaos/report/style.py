"""The report's style sheet, with light and dark themes.

Role: pure. A test checks the contrast of its colours. No meaning depends on colour alone.
"""

from __future__ import annotations

LIGHT = {
    "page": "#ffffff", "panel": "#f6f8fa", "edge": "#d0d7de", "text": "#1f2328", "quiet": "#59636e",
    "good": "#116329", "bad": "#b3261e", "open": "#7d4e00", "fault": "#b3261e", "felt": "#bc4c00", "gone": "#818b98",
    "tasks": "#0969da", "writes": "#6639ba",
}  # fmt: skip
DARK = {
    "page": "#0d1117", "panel": "#161b22", "edge": "#3d444d", "text": "#e6edf3", "quiet": "#9198a1",
    "good": "#56d364", "bad": "#ff7b72", "open": "#e3b341", "fault": "#ff7b72", "felt": "#ffa657", "gone": "#6e7681",
    "tasks": "#58a6ff", "writes": "#d2a8ff",
}  # fmt: skip


def _colours(names: dict[str, str]) -> str:
    return " ".join(f"--{name}: {colour};" for name, colour in names.items())


SHEET = (
    f":root {{ color-scheme: light dark; {_colours(LIGHT)} }}\n"
    f"@media (prefers-color-scheme: dark) {{ :root {{ {_colours(DARK)} }} }}\n"
    + """
* { box-sizing: border-box }
body { margin: 0 auto; max-width: 62rem; padding: 1.5rem 1rem 4rem; background: var(--page); color: var(--text);
  font: 1rem/1.5 system-ui, sans-serif; overflow-wrap: break-word }
h1 { font-size: 1.6rem; line-height: 1.25; margin: 0 0 .25rem }
h2 { font-size: 1.15rem; margin: 2.5rem 0 .5rem }
p { margin: .5rem 0 }
code, pre { font: .875em/1.5 ui-monospace, monospace }
.quiet { color: var(--quiet) }
.good { color: var(--good) } .bad { color: var(--bad) } .open { color: var(--open) }
.outcome { border: 1px solid var(--edge); border-left: .4rem solid; border-radius: .4rem; padding: .75rem 1rem;
  background: var(--panel); margin: 1rem 0 }
.outcome strong { font-size: 1.15rem }
.outcome p { color: var(--text); margin: .25rem 0 0 }
.outcome dl { display: grid; grid-template-columns: max-content 1fr; gap: .25rem 1rem; margin: .5rem 0 }
.outcome dt { color: var(--quiet) }
.outcome dd, .outcome li { margin: 0; color: var(--text); overflow-wrap: anywhere }
pre { margin: .5rem 0; padding: .6rem .8rem; background: var(--panel); border: 1px solid var(--edge);
  border-radius: .4rem; white-space: pre-wrap; overflow-wrap: anywhere }
.command { user-select: all }
.checks { list-style: none; margin: 0; padding: 0 }
.checks li { display: grid; grid-template-columns: 7rem 1fr; gap: 0 .75rem; padding: .5rem 0;
  border-top: 1px solid var(--edge) }
.checks pre { grid-column: 1 / -1 }
.verdict { font-weight: 600; white-space: nowrap }
.scroll { overflow-x: auto }
table { border-collapse: collapse; font-size: .9375rem; font-variant-numeric: tabular-nums }
th, td { text-align: left; vertical-align: top; padding: .3rem 1.25rem .3rem 0; border-top: 1px solid var(--edge) }
thead th { border-top: 0; font-weight: 600; color: var(--quiet) }
tbody th { font-weight: inherit }
.number { text-align: right; white-space: nowrap }
details { margin: .75rem 0 }
summary { cursor: pointer; color: var(--quiet) }
figure { margin: .75rem 0; padding: .75rem .9rem; background: var(--panel); border: 1px solid var(--edge);
  border-radius: .4rem }
figcaption { font-size: .875rem; color: var(--quiet); margin-bottom: .6rem }
.lane { margin: .55rem 0 0; font-size: .875rem }
.track { position: relative; height: 1.1rem; border-bottom: 1px solid var(--edge); overflow: hidden }
.track i { position: absolute; bottom: 0; min-width: 2px }
.track .gone { height: .3rem; background: var(--gone) }
.track .felt { height: .6rem; background: var(--felt) }
.track .fault { height: 1.1rem; width: 3px; background: var(--fault) }
.key { display: inline-block; width: .7rem; height: .7rem; margin: 0 .3rem 0 .75rem }
.key:first-child { margin-left: 0 }
.key.gone { background: var(--gone) } .key.felt { background: var(--felt) } .key.fault { background: var(--fault) }
.phases { position: relative; height: 1.5rem; font-size: .8125rem }
.phases span { position: absolute; top: 0; height: 100%; padding: 0 .25rem; overflow: hidden; white-space: nowrap;
  text-overflow: ellipsis; border-left: 1px solid var(--quiet); color: var(--quiet) }
.plot { display: block; width: 100%; height: 4.5rem; border-bottom: 1px solid var(--edge) }
.plot path, .plot line { vector-effect: non-scaling-stroke; fill: none; stroke-width: 2 }
.plot line { stroke: var(--edge); stroke-width: 1 }
.plot .hits { stroke: var(--fault); stroke-width: 1; opacity: .35 }
.plot .area { stroke: none; opacity: .18 }
.tasks { stroke: var(--tasks) } .area.tasks { fill: var(--tasks) }
.writes { stroke: var(--writes) } .area.writes { fill: var(--writes) }
.axis { position: relative; height: 1.4rem; font-size: .8125rem; color: var(--quiet);
  font-variant-numeric: tabular-nums }
.axis span { position: absolute; top: .15rem; transform: translateX(-50%) }
.axis span:first-child { transform: none }
.bars { width: 100% }
.bars th { width: 1%; white-space: nowrap }
.bars td { padding-right: 0; white-space: nowrap }
.bars i { display: inline-block; height: .8rem; margin-right: .5rem; background: var(--felt) }
@media (max-width: 34rem) {
  .checks li, .outcome dl { grid-template-columns: 1fr }
  table { font-size: .8125rem }
  th, td { padding-right: .7rem }
  .track .fault { width: 2px }
}
"""
)
