"""Flask-Session: two servers share a visitor."""

import redis
from flask import Flask, session
from flask_session import Session
from kit import URL, check, midway


def start():
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(URL))
    Session(app)

    @app.get("/")
    def view():
        session["views"] = session.get("views", 0) + 1
        return str(session["views"])

    @app.get("/out")
    def leave():
        session.clear()
        return ""

    return app.test_client(use_cookies=False)


one, other = start(), start()
first = one.get("/")
headers = {"Cookie": first.headers["Set-Cookie"].split(";")[0]}
check("views", [first.text, other.get("/", headers=headers).text], ["1", "2"])
midway()
check("a later view", one.get("/", headers=headers).text, "3")
other.get("/out", headers=headers)
check("after logging out", one.get("/", headers=headers).text, "1")
