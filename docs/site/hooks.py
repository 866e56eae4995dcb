"""MkDocs hooks that build the navigation from `index.md` and add the generated references. `make docs` runs them."""

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files
from references import PAGES

DOCS = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\[([^\]]+)\]\(([^)#\s]+)[^)\s]*\)")


def on_config(config: Any) -> None:
    navigation: list[dict[str, Any]] = [{"Contents": "index.md"}]
    for section in (DOCS / "index.md").read_text().split("\n## ")[1:]:
        title = section.partition("\n")[0]
        pages = [{name: path} for name, path in LINK.findall(section)]
        if title == "Reference":
            pages += [{name: path} for path, (name, _) in PAGES.items()]
        navigation.append({title: pages})
    config.nav = navigation


def on_files(files: Files, config: Any) -> Files:
    for path, (name, generate) in PAGES.items():
        files.append(File.generated(config, path, content=f"# {name}\n\n{generate()}"))
    return files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Turns links to files outside the manual into plain text, because the site does not contain those files."""

    def within_site(link: re.Match[str]) -> str:
        target = ((DOCS / page.file.src_uri).parent / link[2]).resolve()
        return link[0] if "://" in link[2] or target.is_relative_to(DOCS) else link[1]

    return LINK.sub(within_site, markdown)
