// Terminal codes in logs: colours and bold are drawn, a progress bar redraws its line, and all else is dropped.
// biome-ignore-all lint/suspicious/noControlCharactersInRegex: These codes are control characters.
import { h } from "./dom.js";

const CODE = /\x1b(?:\[([0-?]*)[ -/]*([@-~])|[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)?|[ -/]*[0-~]|)|[\x07\x08\r\n]/g;
const UNFINISHED = /\x1b(?:\[[0-?]{0,40}|\][^\x07\x1b\n]{0,2000})?$/;
const COLOURS = ["", "red", "green", "yellow", "blue", "magenta", "cyan", ""];
/** Beyond this, a piece of a log is drawn without colours: each run is an element. */
const RUNS_MAX = 5000;
/** A longer line is no bar, and is not kept for redrawing. */
const BAR_CHARACTERS_MAX = 10_000;
const BARS_MAX = 50;

/** The text as a terminal would leave it. */
export function withoutEscapes(text) {
  const { ended, open } = painter()(text);
  return ended.text + open.text;
}

/**
 * Returns a function from each next piece of a log to the lines that have `ended` with it, and those that are still `open`
 * to change. Each has its plain `text`, and the `children` that draw it.
 */
export function painter() {
  let [rest, colour, bold] = ["", "", false];
  const screen = new Screen();

  function select(codes) {
    while (codes.length) {
      const code = parseInt(codes.shift(), 10) || 0;
      if (code === 0) [colour, bold] = ["", false];
      else if (code === 1 || code === 22) bold = code === 1;
      else if (code === 39) colour = "";
      else if ((code >= 30 && code <= 37) || (code >= 90 && code <= 97)) colour = COLOURS[code % 10];
      else if (code === 38 || code === 48 || code === 58) {
        // An arbitrary colour may be illegible in one of the themes.
        const [mode, index] = codes.splice(0, codes[0] === "5" ? 2 : 4);
        if (code === 38) colour = mode === "5" && index < 16 ? COLOURS[index % 8] : "";
      }
    }
  }

  return (piece) => {
    const whole = rest + piece;
    rest = whole.slice(-2100).match(UNFINISHED)?.[0] ?? "";
    const input = whole.slice(0, whole.length - rest.length);
    let at = 0;
    const write = (end) => end > at && screen.write(input.slice(at, end), [colour, bold && "bold"].filter(Boolean).join(" "));
    for (const match of input.matchAll(CODE)) {
      write(match.index);
      at = match.index + match[0].length;
      if (match[0] === "\n") screen.down();
      else if (match[0] === "\r") screen.back();
      else if (match[2] === "A") screen.up(parseInt(match[1], 10) || 1);
      else if (match[2] === "m") select(match[1].split(/[;:]/));
    }
    write(input.length);
    return { ended: drawn(screen.takeEnded()), open: drawn(screen.open()) };
  };
}

/** The last lines of a log, each a list of `[text, style]`. Only a bar's line is ever overwritten from below. */
class Screen {
  lines = [{ runs: [] }];
  row = 0;
  /** The next text replaces the line. */
  atStart = false;
  /** How far above the last line the cursor has been. Nested bars return there. */
  reach = 0;

  write(text, style) {
    const line = this.lines[this.row];
    if (this.atStart) Object.assign(line, { runs: [], isBar: true });
    this.atStart = false;
    line.runs.push([text, style]);
  }

  back() {
    this.atStart = true;
  }

  down() {
    this.row += 1;
    this.atStart = this.row < this.lines.length;
    this.lines[this.row] ??= { runs: [] };
  }

  up(count) {
    const top = Math.max(0, this.row - count, this.lines.length - 1 - BARS_MAX);
    const isFree = (line) => line.isBar || !line.runs.length;
    while (this.row > top && isFree(this.lines[this.row - 1])) this.row -= 1;
    this.reach = Math.max(this.reach, this.lines.length - 1 - this.row);
  }

  takeEnded() {
    let count = Math.max(0, this.lines.length - 1 - this.reach);
    if (count > 0 && this.lines[count - 1].isBar && !this.reach) count -= 1; // A second bar may begin below it.
    const runs = this.lines.splice(0, count).flatMap((line) => [...line.runs, ["\n", ""]]);
    this.row -= count;
    const [first] = this.lines;
    return drawnLength(first.runs) > BAR_CHARACTERS_MAX ? runs.concat(first.runs.splice(0)) : runs;
  }

  open() {
    return this.lines.flatMap((line, index) => (index ? [["\n", ""], ...line.runs] : line.runs));
  }
}

function drawnLength(runs) {
  return runs.reduce((total, [text]) => total + text.length, 0);
}

function drawn(runs) {
  const merged = [];
  for (const [text, style] of runs) {
    if (merged.at(-1)?.style === style) merged.at(-1).text += text;
    else merged.push({ text, style });
  }
  const text = merged.map((run) => run.text).join("");
  return { text, children: merged.length > RUNS_MAX ? text : merged.map((run) => (run.style ? h("span", { class: run.style }, run.text) : run.text)) };
}
