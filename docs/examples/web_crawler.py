"""A web crawler: tasks fetch pages from a small local server, and each page's links become new tasks."""

import re
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import ftray as ray

PAGES = 40
AT_ONCE = 8


class Site(BaseHTTPRequestHandler):
    """Page n links to pages 2n and 2n+1, and some link to one that is gone."""

    def do_GET(self):
        number = int(self.path.strip("/") or 1)
        links = [2 * number, 2 * number + 1] + [999] * (number % 10 == 0)
        text = "".join(f'<a href="/{link}">{link}</a>' for link in links if link < PAGES or link == 999)
        self.send_response(200 if number < PAGES else 404)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *args):
        pass


@ray.remote
def fetch(port, path):
    """Returns a page's path, status and links."""
    connection = HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("GET", path)
    answer = connection.getresponse()
    links = re.findall(r'href="([^"]+)"', answer.read().decode())
    connection.close()
    return path, answer.status, links


server = ThreadingHTTPServer(("127.0.0.1", 0), Site)
threading.Thread(target=server.serve_forever, daemon=True).start()

waiting, seen, running, statuses = ["/1"], {"/1"}, [], {}
while waiting or running:
    while waiting and len(running) < AT_ONCE:
        running.append(fetch.remote(server.server_port, waiting.pop()))
    (done,), running = ray.wait(running)
    path, statuses[path], links = ray.get(done)
    new = set(links) - seen
    seen |= new
    waiting += sorted(new)

server.shutdown()
server.server_close()
missing = [path for path, status in statuses.items() if status == 404]
print(f"{len(statuses) - len(missing)} pages, links to {missing} lead nowhere")
