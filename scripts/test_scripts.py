"""Tests of summary.py, words.py, deps.sh and release-env.sh, and of the pinned Rust version."""

import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from lint.words import WordList
from testing.summary import Results, summarize

ROOT = Path(__file__).resolve().parent.parent
REPORT = """\
<testsuites><testsuite name="crash">
<testcase classname="crash" name="power" time="0.1"><system-out>skipped: tier root: not root
skipped: tier root: not root</system-out></testcase>
<testcase classname="crash" name="soak" time="0.1"><system-out>test soak ... skipped: tier soak: long</system-out></testcase>
<testcase classname="crash" name="plain" time="4.2"><system-out>3 evaluations skipped: none</system-out></testcase>
<testcase classname="crash" name="broken" time="1"><failure/>
<system-out>skipped: tier tools: no strace</system-out></testcase>
</testsuite></testsuites>
"""


class DepsTest(unittest.TestCase):
    def run_as_ordinary_user(self, tools: list[str]) -> subprocess.CompletedProcess[str]:
        with tempfile.TemporaryDirectory() as directory:
            for tool in ["id", "cargo", "g++", "make", "curl", "python3", "kill", *tools]:
                mock = Path(directory, tool)
                mock.write_text("#!/bin/sh\necho 1000\n")
                mock.chmod(0o755)

            command = [str(shutil.which("bash")), str(ROOT / "scripts/install/deps.sh"), "test-slow"]
            return subprocess.run(command, env={"PATH": directory}, capture_output=True, text=True, check=False)

    def test_tools_of_optional_tiers_are_only_reported(self) -> None:
        result = self.run_as_ordinary_user(["zstd", "openssl"])
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("chromium", result.stderr)
        self.assertNotEqual("e2fsprogs" in result.stderr, Path("/sbin/mkfs.ext4").exists())

    def test_a_missing_required_tool_is_an_error(self) -> None:
        result = self.run_as_ordinary_user([])
        self.assertEqual(result.returncode, 1)
        self.assertIn("missing: zstd", result.stderr)


class ReleaseTest(unittest.TestCase):
    def test_workflows_and_dockerfile_use_the_pinned_rust_version(self) -> None:
        pinned = re.findall(r'channel = "([0-9.]+)"', (ROOT / "rust-toolchain.toml").read_text())
        for file in [ROOT / "Dockerfile", *ROOT.glob(".github/workflows/*.yml")]:
            self.assertEqual(set(re.findall(r"[ /]rust:([^-\s]+)", file.read_text())), set(pinned), file)

    def read_revision(self, revision_file: str, **variables: str) -> list[str]:
        """The revision and date of a source archive that is unpacked inside another repository."""
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run(["git", "init", "--quiet", directory], check=True)
            archive = Path(directory, "archive")
            (archive / "scripts").mkdir(parents=True)
            shutil.copy(ROOT / "scripts/release-env.sh", archive / "scripts")
            (archive / ".revision").write_text(revision_file)
            script = "source scripts/release-env.sh && printenv ISOBAR_REVISION SOURCE_DATE_EPOCH"
            environment = {"PATH": os.environ["PATH"], **variables}
            return subprocess.check_output(["bash", "-euc", script], cwd=archive, env=environment, text=True).split()

    def test_the_revision_of_a_source_archive(self) -> None:
        self.assertEqual(self.read_revision("0a1b\n17\n"), ["0a1b", "17"])
        self.assertEqual(self.read_revision("0a1b\n17\n", ISOBAR_REVISION="ff", SOURCE_DATE_EPOCH=""), ["ff", "17"])
        self.assertEqual(self.read_revision("$Format:%H$\n$Format:%ct$\n")[0], "unknown")


class Summary(unittest.TestCase):
    def summary(self, *required: str) -> tuple[list[str], bool]:
        results = Results()
        results.read(REPORT)
        return summarize([["web UI", "skipped", "0", "tier lint: no npx"]], results, list(required))

    def test_a_skip_is_not_a_pass(self) -> None:
        lines, complete = self.summary("tools")
        self.assertTrue(complete)
        self.assertEqual(lines[-2:], ["stages: 0 ok, 0 failed, 1 skipped", "tests: 1 passed, 1 failed, 2 skipped"])
        self.assertEqual(lines.count("  crash power: tier root: not root"), 1)
        self.assertIn("  crash broken", lines)

    def test_a_required_skip_fails(self) -> None:
        for tier in ("root", "lint", "all"):
            self.assertFalse(self.summary(tier)[1], tier)
        self.assertEqual(self.summary("root")[0][-1], "tests: 1 passed, 2 failed, 1 skipped")


class Words(unittest.TestCase):
    def check(self, name: str, *lines: str) -> None:
        """Exactly the lines that contain BAD have a finding."""
        found = [line for line, _, _ in WordList().findings(Path(name), "\n".join(lines))]
        self.assertEqual(found, [number for number, line in enumerate(lines, 1) if "BAD" in line])

    def test_markdown(self) -> None:
        self.check("a.md", "`a folder`, [x](a#folder)", "```", "folder", "```", "A Folder. BAD", "connection refused")

    def test_rust(self) -> None:
        self.check(
            "a.rs",
            "/// a folder",
            """fn f<'a>() { g('"', "refused", "in {folder}", "a_folder b"); }""",
            'const A: &str = r#"the "x" folder"#; // BAD',
            '#[allow(x, reason = "a folder")]',
            "#[derive(Args)] struct S {",
            "    /// The folder. BAD",
            "}",
            '#[cfg(test)] mod tests { fn f() { g("} a folder"); } }',
            'const B: &str = "it was refused"; // BAD',
        )

    def test_javascript(self) -> None:
        self.check(
            "a.js",
            "const told = x.replace(/['`]/g, 'told'); // a folder",
            "f(`a ${told ? `${{ told }.told}` : ''} folder`); // BAD",
            "f('Told'); // BAD",
        )
