"""Opens the dashboard's pages in headless Chromium, and checks that they are legible.

With FTRAY_SCREENSHOTS=FOLDER each inspected page is saved there as an image.
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import contextmanager

from playwright.sync_api import expect, sync_playwright

from ftray.operations.dashboard.credentials import Credentials

expect.set_options(timeout=20_000)

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
LOOKS = {
    "light": {"color_scheme": "light", "viewport": {"width": 1280, "height": 800}},
    "dark": {"color_scheme": "dark", "viewport": {"width": 1280, "height": 800}},
    "phone": {"color_scheme": "light", "viewport": {"width": 390, "height": 844}, "is_mobile": True, "has_touch": True},
}
AUDIT = """() => {
  const problems = [];
  const channels = (colour) => colour.match(/[\\d.]+/g).map(Number);
  const luminance = (rgb) => [0.2126, 0.7152, 0.0722].reduce((total, weight, index) => {
    const value = rgb[index] / 255;
    return total + weight * (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
  }, 0.05);
  const ground = (element) => {
    const colour = channels(getComputedStyle(element).backgroundColor);
    return colour[3] === 0 ? ground(element.parentElement) : colour;
  };
  for (const element of document.querySelectorAll("body *")) {
    if (!element.checkVisibility()) continue;
    if ([...element.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim())) {
      const ratio = luminance(channels(getComputedStyle(element).color)) / luminance(ground(element));
      if (Math.max(ratio, 1 / ratio) < 4.5) problems.push(`low contrast: ${element.textContent}`);
    }
    const named = element.ariaLabel || element.labels?.length || element.textContent.trim();
    if (element.matches("a, button, input, select, [role=img]") && !named) problems.push(element.outerHTML);
  }
  const junk = document.body.innerText.match(/.*(undefined|NaN|\\bnull\\b|\\[object|Infinity).*/);
  if (junk) problems.push(`junk: ${junk[0]}`);
  if (document.documentElement.scrollWidth > document.documentElement.clientWidth) problems.push("too wide");
  if (document.querySelectorAll("h1").length !== 1) problems.push("not one h1");
  return problems;
}"""


@contextmanager
def chromium():
    with sync_playwright() as playwright:
        arguments = ["--disable-background-networking", "--disable-component-update", "--no-proxy-server"]
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)


@contextmanager
def opened(browser, url, token, look="light"):
    """A page that has followed a login link. It must throw nothing, and ask only its dashboard, without the token."""
    with browser.new_context(**LOOKS[look], ignore_https_errors=url.startswith("https:")) as context:
        page = context.new_page()
        problems = []
        page.on("pageerror", lambda error: problems.append(error.stack))
        page.on("console", lambda line: "Content Security" in line.text and problems.append(line.text))
        page.on("request", lambda r: (not r.url.startswith(url) or token in r.url) and problems.append(r.url))
        page.goto(f"{url}/login#ticket={Credentials(bytes.fromhex(token)).ticket(time.time())}")
        try:
            expect(page.locator("h1")).to_have_text("Overview")
            yield page
        finally:
            assert not problems


def visit(page, route):
    page.evaluate(
        """route => location.hash === route ||
          new Promise(done => { addEventListener("hashchange", () => done()); location.hash = route })""",
        f"#/{route}",
    )
    expect(page.locator("main")).to_have_attribute("aria-busy", "false")


def inspect(page, name):
    if folder := os.environ.get("FTRAY_SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}.png", full_page=True)
    return [f"{name}: {problem}" for problem in page.evaluate(AUDIT)]
