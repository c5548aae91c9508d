# SPDX-License-Identifier: Apache-2.0
"""A running `keymoot console`, and HTTP requests to it."""

import collections
import http.client
import json
import re
import subprocess
import tempfile

from fixture import BUILD, wait_until
from fixture.cluster import SANITIZER_REPORT
from fixture.environment import TIMEOUT_S

Response = collections.namedtuple("Response", "status headers body")


class Console:
    """It is stopped when the test ends, and must then exit with status 0."""

    def __init__(self, test, cluster, *options, identity="auditor/auditor"):
        command = [BUILD / "keymoot", "console", "--config", cluster.config(identity), *options]
        self.errors = test.enterContext(tempfile.TemporaryFile("a+"))
        self.process = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *command],
            stdout=subprocess.PIPE,
            stderr=self.errors,
            text=True,
        )
        test.addCleanup(self.stop)

        for line in self.process.stdout:
            if match := re.search(r"http://(\S+)/#token=(\S+)", line):
                self.url, self.authority, self.token = match[0], match[1], match[2]
                return
        raise AssertionError(f"the console printed no address:\n{self.log()}")

    def stop(self):
        self.process.terminate()
        status = self.process.wait(TIMEOUT_S)
        self.process.stdout.close()

        if status != 0 or SANITIZER_REPORT.search(self.log()):
            raise AssertionError(f"the console stopped with status {status}:\n{self.log()}")

    def log(self):
        self.errors.seek(0)
        return self.errors.read()

    def request(self, path, method="GET", body=None, **headers):
        """Sends the right Host and token unless `headers` replace them, or omit them with None."""
        headers = {"Host": self.authority, "Authorization": f"Bearer {self.token}"} | headers
        connection = http.client.HTTPConnection(self.authority, timeout=TIMEOUT_S)

        try:
            connection.putrequest(method, path, skip_host=True)
            for name, value in headers.items():
                if value is not None:
                    connection.putheader(name, value)
            connection.endheaders(body)

            response = connection.getresponse()
            return Response(response.status, response.headers, response.read().decode())
        finally:
            connection.close()

    def get(self, path):
        response = self.request(f"/api/{path}")
        if response.status != 200:
            raise AssertionError(f"{path}: {response.status} {response.body}")
        return json.loads(response.body)

    def source(self, name):
        """Polls until a source has a result, and returns that."""

        def result():
            source = self.get("state")["sources"][name]
            return source if source["state"] != "pending" else None

        return wait_until(result, f"the console has read the source {name}")
