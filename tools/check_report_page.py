"""Do the pages of `hpctrain report` look right in a browser? Needs Chromium on PATH.

    python -m tools.check_report_page RUN [RUN ...] [--out FOLDER]

The page of these runs is opened 375 and 1,440 pixels wide, light and dark, without a network. Each
line says how far anything reaches beyond the page's edge, and the least contrast (WCAG 2.1) of a
text to what lies behind it; pictures of the pages go to FOLDER. Ends with 1 where there is an
overflow or a contrast below 4.5. The page has no scripts, which the unit tests hold.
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

WIDTHS = (375, 1440)
HEIGHT = 6000
CHROMIUM = (
    *("--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--disable-quic", "--hide-scrollbars"),
)
LOOK = """
const frame = document.querySelector('iframe');
frame.addEventListener('load', () => {
  const page = frame.contentDocument, view = frame.contentWindow;
  const parts = colour => (colour.match(/[\\d.]+/g) || [0, 0, 0, 0]).map(Number);
  const light = colour => parts(colour).slice(0, 3).map(part => part / 255)
    .map(part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4)
    .reduce((sum, part, at) => sum + part * [0.2126, 0.7152, 0.0722][at], 0.05);
  const behind = one => {
    for (; one; one = one.parentElement) {
      const colour = view.getComputedStyle(one).backgroundColor;
      if (parts(colour)[3] !== 0) return colour;
    }
    return 'rgb(255, 255, 255)';
  };
  let least = [21, ''];
  const texts = page.createTreeWalker(page.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const one = texts.currentNode.parentElement, style = view.getComputedStyle(one);
    if (!texts.currentNode.data.trim() || !one.getClientRects().length) continue;
    const ink = one instanceof view.SVGElement ? style.fill : style.color;
    const pair = [light(ink), light(behind(one))].sort((a, b) => a - b);
    const found = pair[1] / pair[0];
    if (found < least[0]) least = [found, texts.currentNode.data.trim().slice(0, 40)];
  }
  const over = page.documentElement.scrollWidth - view.innerWidth;
  const dark = view.matchMedia('(prefers-color-scheme: dark)').matches;
  document.title = JSON.stringify({over, contrast: least[0], text: least[1], dark,
    wide: view.innerWidth});
});
"""


def look(page: str, width: int, dark: bool, picture: Path) -> dict[str, object]:
    """Open a page in a frame of this width, take its picture, and say what was found."""
    frame = html.escape(page)
    scheme = "dark" if dark else "light"
    host = (
        f"<!doctype html><html style='color-scheme: {scheme}'><body style='margin: 0'><iframe "
        f'style="border: 0; width: {width}px; height: {HEIGHT}px" srcdoc="{frame}"></iframe>'
        f"<script>{LOOK}</script>"
    )
    with tempfile.TemporaryDirectory() as room:
        Path(room, "host.html").write_text(host)
        command = ["chromium", *CHROMIUM, f"--user-data-dir={room}/user"]
        command += ["--no-sandbox"] if os.geteuid() == 0 else []  # which does not work as root
        command += [f"--blink-settings=preferredColorScheme={0 if dark else 1}"]
        command += [f"--window-size={max(width, 500)},{HEIGHT}", f"file://{room}/host.html"]
        said = subprocess.run(
            [*command[:-1], "--dump-dom", command[-1]], capture_output=True, text=True, timeout=120
        )
        title = re.search(r"<title>(.*?)</title>", said.stdout)
        if title is None:
            raise SystemExit(f"chromium: no page came back\n{said.stderr}")
        subprocess.run(
            [*command[:-1], f"--screenshot={picture}", command[-1]],
            capture_output=True,
            timeout=120,
        )
    return json.loads(html.unescape(title[1]))


def main() -> None:
    """Open the page of these runs in each form."""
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
    well = True
    for dark in (False, True):
        for width in WIDTHS:
            name = f"{width}-{'dark' if dark else 'light'}"
            found = look(page.read_text(), width, dark, (args.out / f"{name}.png").resolve())
            assert (found["wide"], found["dark"]) == (width, dark), found
            well &= found["over"] <= 0 and found["contrast"] >= 4.5
            print(
                f"{name:12} {found['over']} px beyond the edge, "
                f"contrast {found['contrast']:.1f} ({found['text']})"
            )
    raise SystemExit(0 if well else 1)


if __name__ == "__main__":
    main()
