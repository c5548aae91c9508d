# SPDX-License-Identifier: Apache-2.0
"""The site that docs/build-site makes of the documents."""

import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import pytest

from .browser import Browser
from fixture.environment import SOURCE

SCRIPT = SOURCE / "docs/build-site"

# No program of keymoot runs, so a build with a sanitizer would only repeat these tests.
pytestmark = [pytest.mark.no_sanitizer, pytest.mark.program("mkdocs")]


def broken_links(site):
    pages = {path: path.read_text() for path in site.rglob("*.html") if path.name != "404.html"}

    for page, text in pages.items():
        for path, anchor in set(re.findall(r' (?:href|src)="([^":#]*)#?([^":]*)"', text)):
            target = (page.parent / path).resolve() if path else page
            if not target.exists() or anchor and f'id="{anchor}"' not in pages[target]:
                yield f"{page.name}: {path}#{anchor}"


@pytest.mark.browser
class Site(unittest.TestCase):
    def test_a_reader_can_follow_links_and_search_without_the_internet(self):
        site = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        command = [SCRIPT, "--out", site, "--serve"]
        server = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.addCleanup(server.terminate)

        url = server.stdout.readline().strip().rpartition(" ")[2]
        self.assertTrue(url, "the site was not built")
        self.assertEqual(list(broken_links(site)), [])

        # The browser resolves no host name, and a failed request fails the test.
        page = Browser(self, url)
        page.check_layout("site-readme")
        page.find("article a[href='docs/concepts.html']").click()
        page.wait_for("Glossary")
        page.check_layout("site-concepts")

        page.find("input[name=query]").click()
        page.wait_for("Type to start searching", within=".md-search-result")
        page.find("input[name=query]").send_keys("swordfish")
        page.wait_for("Application owner: use keys", within=".md-search-result")


def test_it_does_not_empty_another_directory(tmp_path):
    (tmp_path / "notes").touch()
    process = subprocess.run([SCRIPT, "--out", tmp_path], capture_output=True, text=True)

    assert "contains other files" in process.stderr
    assert (tmp_path / "notes").exists()
