"""Checks documentation and user-facing strings against the word list in scripts/lint/words.toml.

Checked: Markdown, string literals and clap help of non-test Rust under crates/, texts of the web UI, and the shipped rules.
Not checked: code spans and blocks, comments in code, and names (a literal without a space, `a_name`, `a/path`, `key=value`).

Usage: words.py [ROOT]     prints file:line and the preferred term for each finding; the exit code is 1 if there is one
"""

import os
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

# A piece of prose and its offset in the file.
Text = tuple[int, str]

WORD_LIST = Path(__file__).parent / "words.toml"
CODE = re.compile(r"^[ \t]*```.*?^[ \t]*```|(`+)(?:(?!\n\n).)+?\1|\]\([^)\s]*\)|https?://\S+", re.DOTALL | re.MULTILINE)
PLACEHOLDER = re.compile(r"\{[\w.:?#$<>]*\}|\\[nrt\n]")
RUST_TOKEN = re.compile(
    r"""(?P<doc>///[^\n]*) | //[^\n]* | /\*.*?\*/
    | \bb?r(?P<hashes>\#*)"(?P<raw>.*?)"(?P=hashes) | "(?P<string>(?:\\.|[^"\\])*)" | '(?:\\.[^']*|[^'\\])'""",
    re.DOTALL | re.VERBOSE,
)
TEST_ITEM = r"#!?\[cfg\((?:all\()?test\b[^\]]*\]"
TEST_MODULE = re.compile(TEST_ITEM + r'\s*(?:#\[path = "([^"]+)"\]\s*)?(?:pub\S* )?mod (\w+);')
LINT_ATTRIBUTE = r"#!?\[(?:allow|expect)\([^\]]*\]"
CLAP_ITEM = r"#\[derive\([^)]*\b(?:Parser|Args|Subcommand|ValueEnum)\b"
JS_TOKEN = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | (?P<string>'(?:\\.|[^'\\\n])*' | "(?:\\.|[^"\\\n])*") | (?P<mark>[`{}])
    | (?:[(,=:?&|!\[>]|\breturn)\s*/(?![/*])(?:\\.|\[(?:\\.|[^\]\\\n])*\]|[^/\\\n\[])+/""",
    re.DOTALL | re.VERBOSE,
)
JS_TEMPLATE_PART = re.compile(r"((?:\\.|\$(?!\{)|[^`\\$])*)(`|\$\{)", re.DOTALL)


def blank(pattern: re.Pattern[str], text: str) -> str:
    """Replaces matches with filler of the same length, so that offsets stay valid."""
    return pattern.sub(lambda match: "\0" * len(match[0]), text)


def is_prose(literal: str) -> bool:
    """Keys, label values and enumerated values are single lowercase words, and part of the API."""
    return " " in literal or literal.istitle()


def item_spans(code: str, attribute: str) -> list[range]:
    """The extent of each item with this attribute, in Rust code whose comments and literals are blanked."""
    spans = []
    for found in re.finditer(attribute, code):
        start = code.index("]", found.end() - 1) + 1
        end, depth = len(code), 0
        if not found[0].startswith("#!"):
            is_field = re.match(r"\s*(pub\S* )?\w+:", code[start:])
            for mark in re.compile(r"[][(){};,]").finditer(code, start):
                depth += (mark[0] in "([{") - (mark[0] in ")]}")
                if depth < 0 or (depth == 0 and mark[0] in ("};," if is_field else "};")):
                    end = mark.end()
                    break
        spans.append(range(found.start(), end))
    return spans


def rust_texts(source: str) -> Iterator[Text]:
    code = blank(RUST_TOKEN, source)
    excluded = item_spans(code, TEST_ITEM) + [range(*match.span()) for match in re.finditer(LINT_ATTRIBUTE, code)]
    clap = item_spans(code, CLAP_ITEM)
    for token in RUST_TOKEN.finditer(source):
        if any(token.start() in span for span in excluded):
            continue
        if token["doc"] and any(token.start() in span for span in clap):
            yield token.start(), token["doc"]
        for group in ("string", "raw"):
            if token[group] and is_prose(token[group]):
                yield token.start(group), blank(PLACEHOLDER, token[group])


def javascript_texts(source: str) -> Iterator[Text]:
    position = 0
    # For each open brace, whether it is the `${` of a template.
    braces: list[bool] = []
    while token := JS_TOKEN.search(source, position):
        position = token.end()
        if token["string"] and is_prose(token["string"][1:-1]):
            yield token.start() + 1, token["string"][1:-1]
        elif token["mark"] == "{":
            braces.append(False)
        elif token["mark"] == "`" or (token["mark"] == "}" and braces and braces.pop()):
            part = JS_TEMPLATE_PART.match(source, position)
            if part is None:
                raise ValueError(f"unterminated template literal at offset {position}")
            if is_prose(part[1]):
                yield position, part[1]
            position = part.end()
            if part[2] == "${":
                braces.append(True)


def texts(path: Path, source: str) -> Iterator[Text]:
    if path.suffix == ".rs":
        yield from rust_texts(source)
    elif path.suffix == ".js":
        yield from javascript_texts(source)
    elif path.suffix == ".html":
        yield 0, blank(re.compile(r"<!--.*?-->|<[^>]*>", re.DOTALL), source)
    else:
        yield 0, source


def test_modules(files: list[Path]) -> set[Path]:
    """The files and directories of modules that are declared under `#[cfg(test)]`."""
    modules = set()
    for file in files:
        directory = file.parent if file.name in ("lib.rs", "main.rs", "mod.rs") else file.with_suffix("")
        for path, name in TEST_MODULE.findall(file.read_text()):
            modules |= {file.parent / path} if path else {directory / name, directory / f"{name}.rs"}
    return modules


def checked_files(root: Path) -> list[Path]:
    files: list[Path] = []
    for directory, children, names in os.walk(root):
        children[:] = [name for name in children if name not in (".git", "target", "node_modules")]
        files += [Path(directory, name) for name in names if name.endswith(".md")]
    rust = list(root.glob("crates/*/src/**/*.rs"))
    tests = test_modules(rust)
    files += [file for file in rust if tests.isdisjoint([file, *file.parents])]
    for pattern in ("crates/web_ui/assets/**/*.js", "crates/web_ui/assets/**/*.html", "deploy/helm/isobar/rules/*.yml"):
        files += root.glob(pattern)
    return sorted(files)


class WordList:
    def __init__(self, path: Path = WORD_LIST) -> None:
        data = tomllib.loads(path.read_text())
        self.allowed = re.compile("|".join(re.escape(phrase).replace(r"\ ", r"\s+") for phrase in data["allow"]))
        self.terms: list[str] = list(data["avoid"].values())
        words = "|".join(f"(?P<w{n}>{word})".replace(" ", r"\s+") for n, word in enumerate(data["avoid"]))
        # Not as a part of a name, a path or a flag, and not as a quoted value.
        self.avoided = re.compile(rf"(?<![\w/.=#-])(?<![=:~]\")(?:{words})(?![\w/=]|[.-]\w|\\?\":)", re.IGNORECASE)

    def findings(self, path: Path, source: str) -> Iterator[tuple[int, str, str]]:
        """Yields the line, the word found and the preferred terms."""
        for offset, text in texts(path, source):
            for match in self.avoided.finditer(blank(self.allowed, blank(CODE, text))):
                line = source.count("\n", 0, offset + match.start()) + 1
                yield line, " ".join(match[0].split()), self.terms[int(str(match.lastgroup)[1:])]


def main() -> int:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[2]
    words, count = WordList(), 0
    for path in checked_files(root):
        for line, word, terms in words.findings(path, path.read_text()):
            print(f'{path.relative_to(root)}:{line}: "{word}": use {terms}')
            count += 1
    if count:
        print(f"{count} findings; scripts/lint/words.toml has the terms and the exceptions")
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main())
