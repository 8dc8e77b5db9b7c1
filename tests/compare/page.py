"""Formats benchmark results as Markdown and writes them into a page."""

from pathlib import Path


def table(head: list[str], rows: list[list[str]]) -> str:
    """Formats a table whose first column is text and whose other columns are numbers."""
    lines = ["| " + " | ".join(row) + " |" for row in (head, *rows)]
    lines.insert(1, "|---|" + "---:|" * (len(head) - 1))
    return "\n".join(lines)


def replace(text: str, page: Path, section: str) -> None:
    """Replaces the marked section of `page` with `text`."""
    begin, end = f"<!-- begin: {section} -->\n", "<!-- end -->"
    before, found, rest = page.read_text().partition(begin)
    if not found:
        raise SystemExit(f"{page} was not changed, because it lacks the line {begin}")
    page.write_text(f"{before}{begin}{text}\n{rest[rest.index(end) :]}")


def publish(text: str, page: Path | None, section: str) -> None:
    """Prints `text`. If `page` is set, also replaces the marked section of that file."""
    print(text)
    if page:
        replace(text, page, section)
