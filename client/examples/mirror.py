#!/usr/bin/env python3
"""Keeps an SQLite table equal to a bucket, over HTTP. It may be killed at any moment.

    quorate bucket set packages --feed 24h
    QUORATE_TOKEN=$(cat quorate-dev/http.token) mirror.py packages packages.db 127.0.0.1:8400 127.0.0.1:8401

A page and its cursor are stored in one transaction. The table `feed` says whether the copy is current.
Other machines are reached over TLS: set SSL_CERT_FILE to the cluster's ca.pem.
"""
import base64, http.client, itertools, json, os, sqlite3, sys, time, urllib.error, urllib.request

bucket, path, *nodes = sys.argv[1:]
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # An http_proxy would see the token.
db = sqlite3.connect(path)
db.executescript("""
    pragma journal_mode = wal;
    create table if not exists rows (key, sort, siblings, is_old, primary key (key, sort));
    create table if not exists feed as select '' as cursor, false as is_current;
""")


def field(change, name):
    """Bytes that are not UTF-8 come in base64."""
    return base64.b64decode(change[name + "_base64"]) if name + "_base64" in change else change.get(name, "")


def follow(node):
    (cursor,) = db.execute("select cursor from feed").fetchone()
    scheme = "http" if node.rpartition(":")[0] in ("127.0.0.1", "[::1]", "localhost") else "https"
    url = f"{scheme}://{node}/feed/{bucket}?limit=1000&wait=5s&cursor={cursor}"
    request = urllib.request.Request(url, headers={"Authorization": "Bearer " + os.environ["QUORATE_TOKEN"]})
    page = json.load(direct.open(request, timeout=15))
    with db:
        if not cursor:  # A snapshot begins.
            db.execute("update rows set is_old = true")
        for change in page["changes"]:
            name = field(change, "key"), field(change, "sort")
            db.execute("delete from rows where key = ? and sort = ?", name)
            if change["siblings"]:
                db.execute("insert into rows values (?, ?, ?, false)", (*name, json.dumps(change["siblings"])))
        if page["snapshot_ends"]:
            db.execute("delete from rows where is_old")
        db.execute("update feed set cursor = ?, is_current = ?", (page["cursor"], page["current"]))
    return not page.get("stalled")  # If stalled, this node cannot read some key, so try another node.


for node in itertools.cycle(nodes):
    try:
        while follow(node):
            pass
    except urllib.error.HTTPError as error:
        if error.code == 410:  # Changes may be missing: restart with a snapshot.
            with db:
                db.execute("update feed set cursor = '', is_current = false")
        elif error.code != 503:
            sys.exit(error.read().decode())
    except (OSError, http.client.HTTPException) as error:
        print(f"{node}: {error}", file=sys.stderr)  # The cursor works on any other node.
    time.sleep(0.2)
