"""`shop.py serve` accepts orders on port 8000, and `shop.py work` marks them as sent."""

import os
import socket
import sys
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2

# systemd provides this file because of LoadCredential= in the unit.
PASSWORD = Path(os.environ["CREDENTIALS_DIRECTORY"], "db-password").read_text().rstrip("\n")


def query(statement, *values):
    """Run an SQL statement, commit it, and return its rows."""
    database = psycopg2.connect(host="127.0.0.1", dbname="shop", user="shop", password=PASSWORD)
    with closing(database), database, database.cursor() as rows:
        rows.execute(statement, values)
        return rows.fetchall()


class RequestHandler(BaseHTTPRequestHandler):
    """Handles one HTTP request."""

    def do_POST(self):
        """Store the order whose number is the request's body."""
        number = int(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_rows(query("INSERT INTO orders VALUES (%s) RETURNING number", number))

    def do_GET(self):
        """List the orders and whether they were sent. /latest lists only the highest number."""
        limit = 1 if self.path == "/latest" else None
        statement = (
            "SELECT number, CASE WHEN sent THEN 'sent' ELSE 'new' END FROM orders"
            " ORDER BY number DESC LIMIT %s"
        )
        self.send_rows(query(statement, limit))

    def send_rows(self, rows):
        """Respond with one line for each row."""
        text = "".join(" ".join(map(str, row)) + "\n" for row in rows).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)


if sys.argv[1] == "serve":
    server = ThreadingHTTPServer(("127.0.0.1", 8000), RequestHandler)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
    server.serve_forever()
while True:
    try:
        query("UPDATE orders SET sent = true WHERE NOT sent RETURNING number")
    except psycopg2.OperationalError as error:
        # The database may be restarting. A worker that kept exiting would cause a failover.
        print(error, file=sys.stderr)
    time.sleep(1)
