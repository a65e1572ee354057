"""MkDocs hooks that build the site from pages which are written to be read in the repository."""

import logging
import os
import re
import textwrap
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
# Pages outside docs/, and their paths in the site.
OUTSIDE_PAGES = {
    ROOT / "CHANGELOG.md": "changelog.md",
    ROOT / "SECURITY.md": "security-policy.md",
    ROOT / "CONTRIBUTING.md": "development/contributing.md",
    ROOT / "packaging/README.md": "development/packaging.md",
    ROOT / "packaging/kubernetes/README.md": "getting-started/kubernetes.md",
    ROOT / "packaging/terraform/README.md": "getting-started/clouds.md",
}
RELATIVE_LINK = re.compile(r"\[([^\[\]]+)\]\(([\w./-]+)(#[^)\s]*)?\)")
LIST_MARKER = re.compile(r" *(-|\d+\.) ")
# GitHub's syntax for a box: a quotation whose first line is, for example, `[!WARNING]`.
BOX = re.compile(r"^> \[!(NOTE|WARNING)\]\n((?:>.*\n?)+)", re.MULTILINE)

Navigation = list[dict[str, "str | Navigation"]]

log = logging.getLogger("mkdocs.hooks")


def site_path(source: Path) -> str | None:
    """Returns the path in the site of a repository file, or None if the site does not include it."""
    return str(source.relative_to(DOCS)) if source.is_relative_to(DOCS) else OUTSIDE_PAGES.get(source)


def on_config(config: MkDocsConfig) -> None:
    """Derives the navigation from the headings and tables of the index."""
    sections: list[Navigation] = [[{"Home": "README.md"}]]
    for line in (DOCS / "README.md").read_text().splitlines():
        if heading := re.match(r"#(#+) (.*)", line):
            del sections[len(heading[1]) :]
            sections.append([])
            sections[-2].append({heading[2]: sections[-1]})
        elif line.startswith("| [") and (link := RELATIVE_LINK.search(line)):
            sections[-1].append({link[1]: site_path((DOCS / link[2]).resolve()) or link[2]})
    config.nav = sections[0]


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Adds the pages that are outside docs/."""
    for source, path in OUTSIDE_PAGES.items():
        files.append(File.generated(config, path, abs_src_path=str(source)))


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    """Points each link to its page in the site, or else to the repository if its URL is known."""

    def relink(link: re.Match[str]) -> str:
        text, anchor = link[1], link[3] or ""
        target = (Path(page.file.abs_src_path or "").parent / link[2]).resolve()
        if path := site_path(target):
            return f"[{text}]({os.path.relpath(path, Path(page.file.src_uri).parent)}{anchor})"
        if not target.exists():
            log.warning("%s links to %s, which does not exist", page.file.src_uri, link[2])
        return f"[{text}]({config.repo_url}/blob/main/{os.path.relpath(target, ROOT)}{anchor})" if config.repo_url else text

    return BOX.sub(admonition, indent_lists(RELATIVE_LINK.sub(relink, markdown)))


def admonition(box: re.Match[str]) -> str:
    """Converts a box from GitHub's syntax to that of Python-Markdown."""
    body = re.sub(r"^> ?", "", box[2], flags=re.MULTILINE)
    return f"!!! {box[1].lower()}\n\n{textwrap.indent(body, '    ')}"


def indent_lists(markdown: str) -> str:
    """Indents the contents of list items by four spaces, which Python-Markdown requires and GitHub does not."""
    lines: list[str] = []
    open_items: list[int] = []
    in_code = False
    for line in markdown.splitlines():
        indent = len(line) - len(line.lstrip())
        while line.strip() and open_items and indent < open_items[-1]:
            open_items.pop()
        marker = None if in_code else LIST_MARKER.match(line)
        # An item that directly follows a paragraph or a code block would be read as a part of it.
        if marker:
            lines.append("")
        lines.append("    " * len(open_items) + line[open_items[-1] :] if open_items else line)
        if marker:
            open_items.append(marker.end())
        in_code ^= line.lstrip().startswith("```")
    return "\n".join(lines)


def on_page_content(html: str, **_: object) -> str:
    """Removes the backslash that protects a pipe in a table cell. Python-Markdown keeps it in code spans."""
    return re.sub(r"<td.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
