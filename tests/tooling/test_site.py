"""The manual as a site: what it contains, what fails its build, and how it works in a browser."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.make_site import Sources, build
from tests.worlds.documents import DOCS, ROOT

FILES = {
    ".gitignore": "secret\n",
    "README.md": "# Home\n\n[All pages](docs/README.md)\n",
    "docs/README.md": "# Index\n\n## Guides\n\n- [First](one.md): before [the other](two.md)\n- [Second](two.md)\n",
    "docs/one.md": "# One\n\n[An option](two.md#without---secure), [code](../code.py), [an example](../shop)\n",
    "docs/two.md": "# Two\n\n## Without `--secure`\n",
    "code.py": 'FENCE = """\n```\n[no link](nowhere.md)\n"""\n',
    "shop/README.md": "# Shop\n",
    "shop/app.py": "pass\n",
    "shop/secret": "ignored by git\n",
}


@pytest.fixture(autouse=True)
def usual_warnings(monkeypatch):
    """The process of Sphinx runs no code of ours, and MyST uses what Sphinx has deprecated."""
    monkeypatch.delenv("PYTHONWARNINGS")


@pytest.fixture
def project(tmp_path):
    root = tmp_path / "project"
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    subprocess.run(["git", "init", "--quiet", root], check=True)
    return root


def test_linked_files_and_folders_become_pages_unless_git_ignores_them(project):
    pages = {str(path): content.decode() for path, content in Sources(project).collect().items()}
    assert pages.keys() == {name for name in FILES if name.endswith(".md")} | {"code.py.md", "shop/app.py.md"}
    assert "[code](../code.py.md), [an example](../shop/README.md)" in pages["docs/one.md"]
    assert pages["shop/README.md"] == "# Shop\n\n## Files\n\n- [`app.py`](app.py.md)\n"


def test_the_navigation_follows_the_index(project):
    home = Sources(project).collect()[Path("README.md")].decode()
    assert ":caption: Guides\n\nFirst <docs/one.md>\nSecond <docs/two.md>\n```" in home


@pytest.mark.long
def test_a_broken_link_fails_the_build_and_keeps_the_last_site(project, tmp_path, capsys):
    site = tmp_path / "site"
    assert build(project, site)
    broken = ["lost.md", "../lost.py", "two.md#lost-there", "#lost-here", "../shop/secret"]
    with (project / "docs/one.md").open("a") as page:
        page.write("".join(f"\n[link]({target})\n" for target in broken) + "\n![image](lost.png)\n")
    assert not build(project, site)
    problems = [line for line in capsys.readouterr().err.splitlines() if line.startswith("docs/one.md:")]
    assert len(problems) == len(broken) + 1, problems
    assert "lost" not in (site / "docs/one.html").read_text()


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed")
def test_the_manual_in_a_browser(tmp_path):
    from playwright.sync_api import expect, sync_playwright

    site = tmp_path / "site"
    assert build(ROOT, site)
    with sync_playwright() as tool, tool.chromium.launch(executable_path=shutil.which("chromium")) as browser:
        page = browser.new_page(viewport={"width": 1440, "height": 900})
        page.set_default_timeout(60_000)
        requested = []
        page.on("request", lambda request: requested.append(request.url))
        page.goto((site / "index.html").as_uri())
        sidebar = page.locator(".sidebar-tree")
        listed = {link.get_attribute("href") for link in sidebar.get_by_role("link").all()}
        assert listed >= {f"docs/{document.stem}.html" for document in DOCS.glob("*.md")}

        sidebar.get_by_role("link", name="Wire protocol").click()
        page.wait_for_url("**/shardkv/wire/PROTOCOL.html")
        sidebar.get_by_role("link", name="Getting started").click()
        page.get_by_role("link", name="transfer.py").click()
        expect(page.locator("article")).to_contain_text("def transfer(", timeout=60_000)

        page.get_by_placeholder("Search").fill("LeaseLost")
        page.keyboard.press("Enter")
        page.locator("ul.search a[href*='troubleshooting.html#leaselost']").click()
        expect(page.get_by_role("heading", name="LeaseLost")).to_be_in_viewport(timeout=60_000)
    assert [url for url in requested if not url.startswith(("file:", "data:"))] == []
