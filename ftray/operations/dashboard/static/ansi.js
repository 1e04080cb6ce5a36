// Terminal codes in logs: colours and bold are drawn, and all other escape sequences are dropped.
import { h } from "./dom.js";

const ESCAPE = /\x1b(?:\[([0-?]*)[ -/]*([@-~])|[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)?|[ -/]*[0-~]|)|[\x07\x08]/g;
const UNFINISHED = /\x1b(?:\[[0-?]{0,40}|\][^\x07\x1b\n]{0,2000})?$/;
const COLOURS = ["", "red", "green", "yellow", "blue", "magenta", "cyan", ""];
/** Beyond this, a piece of a log is drawn without colours: each run is an element. */
const RUNS_MAX = 5000;

export function withoutEscapes(text) {
  return text.replace(ESCAPE, "");
}

/** Returns a function from each next piece of a log to its plain `text` and the `children` that draw it. */
export function painter() {
  let [rest, colour, bold] = ["", "", false];

  function select(codes) {
    while (codes.length) {
      const code = parseInt(codes.shift()) || 0;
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
    const runs = [];
    let at = 0;
    const add = (end) => end > at && runs.push([input.slice(at, end), [colour, bold && "bold"].filter(Boolean).join(" ")]);
    for (const match of input.matchAll(ESCAPE)) {
      add(match.index);
      at = match.index + match[0].length;
      if (match[2] === "m") select(match[1].split(/[;:]/));
    }
    add(input.length);
    const text = runs.map(([each]) => each).join("");
    return { text, children: runs.length > RUNS_MAX ? text : runs.map(([each, style]) => (style ? h("span", { class: style }, each) : each)) };
  };
}
