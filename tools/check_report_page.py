"""Checks the layout and contrast of the `hpctrain report` page in Chromium (on PATH).

    python -m tools.check_report_page RUN [RUN ...] [--out FOLDER]

The page of these runs is opened 375 and 1,440 pixels wide, in light and dark mode, without a
network. Each output line gives the horizontal overflow and the lowest text contrast (WCAG 2.1).
Screenshots go to FOLDER. The exit code is 1 if there is an overflow or a contrast below 4.5. The
unit tests check that the page has no scripts.
"""

from __future__ import annotations

import argparse
import html
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

WIDTHS = (375, 1440)
HEIGHT = 6000
CHROMIUM = (
    *("--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--disable-quic", "--hide-scrollbars"),
)
MEASURE_JS = """
const frame = document.querySelector('iframe');
frame.addEventListener('load', () => {
  const page = frame.contentDocument, view = frame.contentWindow;
  const parts = colour => (colour.match(/[\\d.]+/g) || [0, 0, 0, 0]).map(Number);
  const light = colour => parts(colour).slice(0, 3).map(part => part / 255)
    .map(part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4)
    .reduce((sum, part, at) => sum + part * [0.2126, 0.7152, 0.0722][at], 0.05);
  const behind = element => {
    for (; element; element = element.parentElement) {
      const colour = view.getComputedStyle(element).backgroundColor;
      if (parts(colour)[3] !== 0) return colour;
    }
    return 'rgb(255, 255, 255)';
  };
  let least = [21, ''];
  const texts = page.createTreeWalker(page.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const element = texts.currentNode.parentElement, style = view.getComputedStyle(element);
    if (!texts.currentNode.data.trim() || !element.getClientRects().length) continue;
    const ink = element instanceof view.SVGElement ? style.fill : style.color;
    const pair = [light(ink), light(behind(element))].sort((a, b) => a - b);
    const found = pair[1] / pair[0];
    if (found < least[0]) least = [found, texts.currentNode.data.trim().slice(0, 40)];
  }
  const over = page.documentElement.scrollWidth - view.innerWidth;
  const dark = view.matchMedia('(prefers-color-scheme: dark)').matches;
  document.title = JSON.stringify({over, contrast: least[0], text: least[1], dark,
    wide: view.innerWidth});
});
"""


def measure_page(page: str, width: int, dark: bool, picture: Path) -> dict[str, Any]:
    """Open a page at this width, take a screenshot, and return its overflow and contrast."""
    frame = html.escape(page)
    scheme = "dark" if dark else "light"
    host = (
        f"<!doctype html><html style='color-scheme: {scheme}'><body style='margin: 0'><iframe "
        f'style="border: 0; width: {width}px; height: {HEIGHT}px" srcdoc="{frame}"></iframe>'
        f"<script>{MEASURE_JS}</script>"
    )
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "host.html").write_text(host)
        command = ["chromium", *CHROMIUM, f"--user-data-dir={folder}/user"]
        command += ["--no-sandbox"] if os.geteuid() == 0 else []  # which does not work as root
        command += [f"--blink-settings=preferredColorScheme={0 if dark else 1}"]
        command += [f"--window-size={max(width, 500)},{HEIGHT}", f"file://{folder}/host.html"]
        result = subprocess.run(
            [*command[:-1], "--dump-dom", command[-1]], capture_output=True, text=True, timeout=120
        )
        title = re.search(r"<title>(.*?)</title>", result.stdout)
        if title is None:
            raise SystemExit(f"chromium: no page came back\n{result.stderr}")
        subprocess.run(
            [*command[:-1], f"--screenshot={picture}", command[-1]],
            capture_output=True,
            timeout=120,
        )
    return dict(json.loads(html.unescape(title[1])))


def main() -> None:
    """Generate the report page and check it at each width and colour scheme."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", nargs="+", type=Path)
    parser.add_argument("--out", type=Path, default=Path("pages"))
    args = parser.parse_args()
    if shutil.which("chromium") is None:
        raise SystemExit("chromium is not on PATH (Debian: apt-get install chromium)")
    args.out.mkdir(parents=True, exist_ok=True)
    page = args.out / "report.html"
    command = [sys.executable, "-m", "hpctrain", "report", *map(str, args.runs)]
    subprocess.run([*command, "--out", page], check=True, stdout=subprocess.DEVNULL)
    passed = True
    for dark in (False, True):
        for width in WIDTHS:
            name = f"{width}-{'dark' if dark else 'light'}"
            result = measure_page(
                page.read_text(), width, dark, (args.out / f"{name}.png").resolve()
            )
            assert (result["wide"], result["dark"]) == (width, dark), result
            passed &= result["over"] <= 0 and result["contrast"] >= 4.5
            print(
                f"{name:12} {result['over']} px beyond the edge, "
                f"contrast {result['contrast']:.1f} ({result['text']})"
            )
    raise SystemExit(0 if passed else 1)


if __name__ == "__main__":
    main()
