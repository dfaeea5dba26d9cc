"""Uses each key through a proxy. Arguments: the proxy's URL, a node's URL, a token, and the keys as JSON."""

import json
import sys

from quorate_client import Client

proxy, node, token, listed = sys.argv[1:]
keys = json.loads(listed)
db = Client(proxy, token=token, discover=False, timeout=120)
direct = Client(node, token=token, timeout=120)

for key in keys:
    assert db.get("pages", key, sort="s").values == [], key
    db.put("pages", key, key, sort="s")
for key in keys:
    assert direct.get("pages", key, sort="s").values == [key.encode()], key
    assert [item.values for item in db.items("pages", key)] == [[key.encode()]], key
    db.delete("pages", key, sort="s")
    assert direct.get("pages", key, sort="s").values == [], key
# This delete has an empty header, which the proxy must pass on.
db.delete("default", "never written")
