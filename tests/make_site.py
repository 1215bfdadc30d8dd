"""Builds the manual as a site with navigation and search, in dist/manual. A broken link or anchor fails the build.

    python -m tests.make_site

The pages are plain Markdown, written to be read in the repository. So this copies the README, and all that its links
lead to, into a temporary folder for Sphinx. A source file or a folder becomes a page there, so the site needs no link
to a code host. The navigation has the headings and links of docs/README.md.
"""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt
from markdown_it.token import Token

from shardkv.base.extras import install_command
from shardkv.version import __version__

ROOT = Path(__file__).parents[1]
HOME = Path("README.md")
INDEX = Path("docs/README.md")
SETTINGS = {
    "project": "shardkv",
    "root_doc": HOME.stem,
    "extensions": ["myst_parser"],
    "myst_heading_anchors": 6,  # links name headings as on GitHub
    "highlight_language": "none",
    "smartquotes": False,  # they would turn the -- of an option into a dash
    "suppress_warnings": ["toc.not_included", "misc.highlighting_failure"],
    "html_theme": "furo",
    "html_title": f"shardkv {__version__}",
    "html_copy_source": False,
    "html_show_copyright": False,
    "html_use_index": False,
}
LANGUAGES = {".py": "python", ".sh": "sh", ".toml": "toml", ".json": "json", ".yml": "yaml", ".yaml": "yaml"}
IMAGES = {".png", ".svg", ".jpg"}
NOT_SEARCHED = "---\nno-search: true\n---\n"
MARKDOWN = MarkdownIt("commonmark").enable("table")


def links(block: Token) -> Iterator[tuple[str, str]]:
    """Yield (text, target) for the links and images of a block, except those to other sites or within the page."""
    tokens = block.children or []
    for position, token in enumerate(tokens):
        if token.type == "image":
            text = token.content
            url = urlsplit(str(token.attrs["src"]))
        elif token.type == "link_open":
            end = next(index for index in range(position, len(tokens)) if tokens[index].type == "link_close")
            text = "".join(part.content for part in tokens[position:end])
            url = urlsplit(str(token.attrs["href"]))
        else:
            continue
        if url.path and not url.scheme and not url.netloc:
            yield text, unquote(url.path)


def followed(page: Path, target: str) -> Path:
    return Path(os.path.normpath(page.parent / target))


class Sources:
    """The files that Sphinx reads. All paths are relative to the repository."""

    def __init__(self, root: Path) -> None:
        self._root = root
        # Ignored files stay out: a cluster's secret may lie in the folder of an example.
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        names = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, text=True, check=True).stdout.split("\0")
        self._files = {Path(name) for name in names if (root / name).is_file()}
        self._folders = {folder for file in self._files for folder in file.parents}

    def collect(self) -> dict[Path, bytes]:
        """Return the content of each file. The targets of broken links are missing, which Sphinx reports."""
        contents = {}
        reached = [HOME, INDEX]
        for path in reached:
            page = self._page_of(path)
            if path.suffix in IMAGES:
                contents[page] = (self._root / path).read_bytes()
                continue
            text = self._markdown_of(path)
            for target in sorted({target for block in MARKDOWN.parse(text) for _, target in links(block)}):
                linked = followed(page, target)
                if linked in self._files or linked in self._folders:
                    relative = os.path.relpath(self._page_of(linked), page.parent)
                    text = text.replace(f"]({target})", f"]({relative})").replace(f"]({target}#", f"]({relative}#")
                    if linked not in reached:
                        reached.append(linked)
            if page not in contents or path in self._folders:  # the page of a folder includes its README
                contents[page] = text.encode()
        contents[HOME] += self._navigation().encode()
        return contents

    def _page_of(self, path: Path) -> Path:
        if path in self._folders:
            return path / "README.md"
        return path if path.suffix in {".md", *IMAGES} else path.with_name(f"{path.name}.md")

    def _markdown_of(self, path: Path) -> str:
        if path in self._folders:
            readme = path / "README.md"
            top = f"{self._markdown_of(readme)}\n## Files\n" if readme in self._files else f"# `{path}`\n"
            names = sorted(file.relative_to(path) for file in self._files - {readme} if path in file.parents)
            return top + "".join(f"\n- [`{name}`]({name})" for name in names) + "\n"
        text = (self._root / path).read_text(encoding="utf-8")
        if path.suffix == ".md":
            return text
        fence = "```" + max(re.findall("`+", text), default="")
        return f"{NOT_SEARCHED}# `{path}`\n\n{fence}{LANGUAGES.get(path.suffix, '')}\n{text}\n{fence}\n"

    def _navigation(self) -> str:
        """Return a hidden table of contents for each heading of the index, with the pages that it names."""
        sections = {"": [f"All pages <{INDEX}>"]}
        heading = ""
        listed = {HOME, INDEX}
        blocks = MARKDOWN.parse(self._markdown_of(INDEX))
        for opening, block in pairwise(blocks):
            if opening.type == "heading_open":
                heading = block.content
            found = list(links(block))
            is_list_item = opening.level > 0  # whose further links only describe the first
            for text, target in found[:1] if is_list_item else found:
                page = self._page_of(followed(INDEX, target))
                if page not in listed:
                    listed.add(page)
                    sections.setdefault(heading, []).append(f"{text} <{page}>")
        tables = []
        for heading, entries in sections.items():
            caption = [f":caption: {heading}"] if heading else []
            tables += ["", "```{toctree}", ":hidden:", *caption, "", *entries, "```", ""]
        return "\n".join(tables)


def build(root: Path, site: Path) -> bool:
    """Replace the folder `site`, and return True. After a warning, leave it as it is, and return False."""
    with tempfile.TemporaryDirectory() as folder:
        sources = Path(folder, "sources")
        built = Path(folder, "built")
        for path, content in Sources(root).collect().items():
            (sources / path).parent.mkdir(parents=True, exist_ok=True)
            (sources / path).write_bytes(content)
        (sources / "conf.py").write_text("".join(f"{name} = {value!r}\n" for name, value in SETTINGS.items()))
        options = ["--fail-on-warning", "--quiet", "--no-color", "--doctree-dir", Path(folder, "doctrees")]
        command = [sys.executable, "-m", "sphinx", *options, sources, built]
        done = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
        sys.stderr.write(done.stderr.replace(f"{sources}{os.sep}", ""))  # name the reader's files, not the copies
        if done.returncode:
            return False
        shutil.copy(built / f"{HOME.stem}.html", built / "index.html")
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(built, site)
    return True


def main() -> None:
    if not all(map(importlib.util.find_spec, ("sphinx", "myst_parser", "furo"))):
        sys.exit(f"The site needs the extra docs. Run `{install_command('docs')}`.")
    site = ROOT / "dist" / "manual"
    print("Building the site, which can take a minute ...", file=sys.stderr)
    if not build(ROOT, site):
        sys.exit("The site was not built. Correct the problems above.")
    print(f"Built the site. Open {site / 'index.html'}.")


if __name__ == "__main__":
    main()
