# SPDX-License-Identifier: Apache-2.0
"""keymoot-siem.service, set up as its guide says, and a SIEM that appends to /root/siem.jsonl."""

GUIDE = "guides/audit-log.md#ship-the-log-to-a-siem"
DIRECTORY = "/etc/keymoot-siem"
PORT = 8088

# The command returns once the port is open. HTTPServer would look up the machine's name.
RECEIVER = f"""
import http.server, os, socketserver

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("siem.jsonl", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response_only(200)
        self.end_headers()

server = socketserver.TCPServer(("127.0.0.1", {PORT}), Handler)
if os.fork() == 0:
    server.serve_forever()
"""


class Siem:
    """Both run on `machine`. The CA's key is on `safe`. Nobody edits the configuration later."""

    def __init__(self, machine, safe):
        self._machine = machine
        machine.shell("python3 -IS &>/var/log/siem.log", RECEIVER)

        machine.follow(GUIDE, f"keymoot pki request auditor/siem --cluster prod --dir {DIRECTORY}")
        machine.shell(f"scp {DIRECTORY}/siem.csr safe:")
        safe.follow(GUIDE, "keymoot pki issue auditor/siem --ca-dir pki --csr {}", "siem.csr")
        machine.shell("mkdir pki && scp safe:pki/{siem,ca}.crt pki")

        install = f"keymoot pki install pki/siem.crt --dir {DIRECTORY} --ca pki/ca.crt"
        machine.follow(GUIDE, f"{install} --server a=192.0.2.1:7000")
        machine.shell(f"cat >{DIRECTORY}/curl.conf", f'url = "http://127.0.0.1:{PORT}/ingest"\n')
        machine.follow(GUIDE, f"chown -R keymoot-siem: {DIRECTORY}")

    def ship(self):
        self._machine.follow(GUIDE, "systemctl start keymoot-siem")
