# SPDX-License-Identifier: Apache-2.0
"""The console's page in headless Chromium."""

import os
import shutil
import time

from fixture import wait_until
from fixture.environment import TIMEOUT_S

VIEWS = ["overview", "cluster", "keys", "expiry", "policy", "approvals", "alerts", "audit"]
WIDE, NARROW = 1280, 390
PAUSE_S = 0.2  # before each script, so that polling leaves the browser time to work

ARGUMENTS = [
    "--headless=new",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--disable-quic",
    "--disable-gpu",
    "--hide-scrollbars",
    "--disable-dev-shm-usage",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]

CLICK = """
const link = [...document.querySelectorAll(arguments[0])]
  .find((each) => each.offsetParent && each.innerText.includes(arguments[1]));
link?.click();
return Boolean(link);
"""

COLUMN = """
const table = [...document.querySelectorAll(`[aria-label="${arguments[0]}"]`)]
  .find((each) => each.offsetParent);
return [...table?.querySelectorAll(`[data-label="${arguments[1]}"]`) ?? []].map((e) => e.innerText);
"""

HAS_CUT_TABLE = """
return [...document.querySelectorAll(":has(> table)")].some((e) => e.scrollWidth > e.clientWidth);
"""


class Browser:
    """A script error, a CSP violation or a failed request fails the test when it ends."""

    def __init__(self, test, url):
        # pytest imports this file also where the package is not installed.
        from selenium import webdriver
        from selenium.webdriver.chrome.service import Service

        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        for argument in ARGUMENTS + (["--no-sandbox"] if os.geteuid() == 0 else []):
            options.add_argument(argument)

        self.test = test
        self.expected_errors = []
        service = Service(shutil.which("chromedriver"))
        self.driver = webdriver.Chrome(service=service, options=options)
        test.addCleanup(self._quit)
        test.addCleanup(lambda: test.assertEqual(self.take_errors(), []))

        self.driver.set_script_timeout(TIMEOUT_S)
        self.resize(WIDE)
        self.driver.get(url)

    def _quit(self):
        self.driver.quit()

        # Otherwise Selenium's finalizer sends another shutdown request during some later test,
        # where the name lookup can hang or the port can belong to another browser.
        self.driver.service.process = None

    def take_errors(self):
        entries = self.driver.get_log("browser")
        errors = [entry["message"] for entry in entries if entry["level"] == "SEVERE"]
        return [text for text in errors if not any(part in text for part in self.expected_errors)]

    def run(self, script, *arguments):
        time.sleep(PAUSE_S)
        return self.driver.execute_script(script, *arguments)

    def find(self, selector):
        return self.driver.find_element("css selector", selector)

    def click(self, selector, text=""):
        """Selenium clicks at a position, and misses if a poll moves the element meanwhile."""
        wait_until(lambda: self.run(CLICK, selector, text), f"{selector} {text} is shown")

    def count(self, selector):
        return self.run("return document.querySelectorAll(arguments[0]).length", selector)

    def text(self, selector="main"):
        """The text that is displayed in an element."""
        return self.run("return document.querySelector(arguments[0]).innerText", selector)

    def column(self, table, heading):
        """The texts in a column of the table with this label."""
        return self.run(COLUMN, table, heading)

    def wait_for(self, *parts, within="main"):
        try:
            wait_until(lambda: all(part in self.text(within) for part in parts), "it is shown")
        except AssertionError as error:
            error.add_note(f"expected {parts} in:\n{self.text()}")
            raise

    def open(self, view, *parts):
        self.click(f"nav a[href='#{view}']")
        self.wait_for(view.capitalize(), within="h1")
        self.wait_for(*parts)

    def go(self, address, *parts):
        """Opens the part of an address that follows "#"."""
        self.run("location.hash = arguments[0]", address)
        self.wait_for("Updated", *parts)

    def follow(self, text, *parts):
        """Selects the first link that has `text`, and waits until its page is complete."""
        self.click("#content a", text)
        self.wait_for(*parts)
        wait_until(lambda: "…" not in self.text("#content"), "the page is complete")

    def block(self, *patterns):
        """From now on, requests fail if their address matches one of `patterns`."""
        self.driver.execute_cdp_cmd("Network.enable", {})
        self.driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": patterns})

    def set_theme(self, theme):
        features = [{"name": "prefers-color-scheme", "value": theme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def submit(self, form, **fields):
        for name, value in fields.items():
            field = self.find(f"#{form} [name={name}]")
            field.clear()
            field.send_keys(value)
        self.click(f"#{form} button")

    def resize(self, width, height=800):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def check_layout(self, name):
        """Fails if the page is wider than a narrow or a wide window. May save screenshots."""
        for width in NARROW, WIDE:
            self.resize(width)
            wait_until(
                lambda: self.run("return document.documentElement.scrollWidth") <= width,
                f"{name} fits into {width} pixels",
            )

            if width == NARROW:
                self.test.assertFalse(self.run(HAS_CUT_TABLE), name)

            if directory := os.environ.get("KEYMOOT_SCREENSHOTS"):
                self.resize(width, min(self.run("return document.body.scrollHeight"), 1600))
                for theme in "dark", "light":
                    self.set_theme(theme)
                    time.sleep(PAUSE_S)
                    self.driver.save_screenshot(f"{directory}/{name}-{theme}-{width}.png")

        self.resize(WIDE)
