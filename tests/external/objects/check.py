"""Backups in MinIO: every fault at every request, and common restrictions. Start it with `run`."""

import base64
import contextlib
import http.client
import itertools
import json
import os
import ssl
import subprocess
import time
import unittest
from pathlib import Path
from xml.etree import ElementTree

from launcher import QUORATE, Cluster, reserve_ports
from proxy import Proxy

MANUAL = Path(__file__).resolve().parents[3] / "node/docs/backup.md"
STORE_PORT, SECRET = reserve_ports(1), os.urandom(12).hex()
PROXY = Proxy(STORE_PORT)
THROTTLED, DENIED = (503, "SlowDown"), (403, "AccessDenied")
# "expired" also rejects all later requests, and so leaves the same state as a killed command.
FAULTS = [THROTTLED, DENIED, "cut", "lost", "truncated", "expired"]
BRIEF = bool(os.environ.get("BRIEF"))
# A test-only key pair.
PUBLIC = "age1r08naf55tf3xa7lzln2q59hd6w9cytmaxd3aa8m4qa7g5eyh6ewsn94smv"
PRIVATE = "AGE-SECRET-KEY-1E5MZADYZDFRK4WF7QDT7DAEM4VZ6TUXNNQYK63G82RXYJSTG8LPS05ZS28"
ENV = {
    **{name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ},
    **dict(AWS_ACCESS_KEY_ID="tester", AWS_SECRET_ACCESS_KEY=SECRET, AWS_ALLOW_HTTP="true"),
    **dict(MINIO_ROOT_USER="tester", MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off"),
    **dict(AWS_ENDPOINT_URL=PROXY.url, MC_HOST_store=f"http://tester:{SECRET}@127.0.0.1:{STORE_PORT}"),
    "SSL_CERT_FILE": os.devnull,  # no system certificates, as in the container image
}
WITHOUT_PROXY = dict(AWS_ENDPOINT_URL=f"http://127.0.0.1:{STORE_PORT}")
NAMES = (f"run{number}" for number in itertools.count())


def run(line, stdin=None, **env):
    command = [QUORATE, "-o", "json", *line.split()]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, env=ENV | env, timeout=900)


def ok(line, stdin=None, **env):
    done = run(line, stdin, **env)
    assert done.returncode == 0, done
    return json.loads(done.stdout)


def fails(line, expected, **env):
    done = run(line, **env)
    assert done.returncode in (1, 2) and expected in done.stdout and "corrupt" not in done.stdout, done


def tool(line):
    subprocess.run(line.split(), env=ENV, check=True, capture_output=True, timeout=120)


def export(bucket):
    done = run(f"export {bucket}")
    assert done.returncode == 0 and done.stdout, done
    return sorted(done.stdout.splitlines())


def request(path, method="GET", data=None):
    """Accesses the bucket `public` directly."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", STORE_PORT)) as store:
        store.request(method, f"/public/{path}", data)
        response = store.getresponse()
        assert response.status < 300, response.read()
        return response.read()


def checksums(root):
    """Returns the MD5 hash of each object below a prefix."""
    listing = ElementTree.fromstring(request(f"?prefix={root}/")).iterfind("{*}Contents")
    return {each.findtext("{*}Key").removeprefix(root): each.findtext("{*}ETag") for each in listing}


def objects(root):
    return {file: request(root + file) for file in checksums(root)}


def setUpModule():
    cluster = unittest.enterModuleContext(Cluster("--nodes 1"))
    ENV.update(cluster.variables, HOME=str(cluster.work))
    os.chdir(cluster.work)
    command = f"minio server store --quiet --address 127.0.0.1:{STORE_PORT}".split()
    store = unittest.enterModuleContext(subprocess.Popen(command, env=ENV, stdout=subprocess.DEVNULL))
    unittest.addModuleCleanup(store.kill)
    tool("mc ready store")
    tool("mc mb store/public")
    tool("mc anonymous set public store/public")
    ok("import default -", "".join(f"k{number}\tv\n" for number in range(20)))
    ok("backup s3://public/one --auto")
    ok("delete default k1")
    ok("put default k2 sibling")
    for name, content in objects("one").items():
        request(f"two{name}", "PUT", content)
    ok("backup s3://public/two --auto")


def faults_for(request):
    if not BRIEF:
        return FAULTS
    return [FAULTS[request.number % len(FAULTS)]] if request.command == "GET" else ["lost", "expired"]


class FaultSweep(unittest.TestCase):
    def sweep(self, line, check, files={}, check_interrupted=lambda name: None):
        """Fails each request of a command in turn. `{}` stands for a new name, whose prefix has `files`."""
        line = line.format(name := next(NAMES))
        for file, content in files.items():
            request(name + file, "PUT", content)
        original = checksums(name)
        PROXY.inject()
        result = ok(line)
        cases = [(each.number, fault) for each in PROXY.requests for fault in faults_for(each)]
        print(f"{len(PROXY.requests)} requests, {len(cases)} cases", end=" ", flush=True)
        check(name, result)
        for number, fault in cases:
            current = checksums(name)
            for file in current.keys() - original.keys():
                request(name + file, "DELETE")
            for file, _ in original.items() - current.items():
                request(name + file, "PUT", files[file])
            if fault == "expired":
                PROXY.inject(lambda request: request.number >= number and DENIED)
            else:
                PROXY.inject(lambda request: request.number == number and fault)
            done = run(line)
            with self.subTest(fault=fault, request=number):
                assert len(PROXY.requests) > number, "the fault was not injected"
                assert "corrupt" not in done.stdout + done.stderr, done
                if done.returncode:
                    assert fault in (DENIED, "expired") and done.returncode == 1, done
                    self.assertRegex(done.stdout, "(GET|PUT|DELETE) http.*403.*AccessDenied.*permissions")
                    check_interrupted(name)
                check(name, ok(line, **WITHOUT_PROXY) if done.returncode else json.loads(done.stdout))

    def tearDown(self):
        PROXY.inject()

    def sweep_backup(self, options, files):
        def data(name):
            # A resumed backup may leave identical copies under other names.
            return {checksum for file, checksum in checksums(name).items() if file.endswith(".jsonl.gz")}

        def check(name, result):
            verified = ok(f"backup verify {result['target']}", **WITHOUT_PROXY)
            assert (verified["keys"], verified["siblings"]) == (19, 20) and data(name) == expected

        ok(f"backup s3://public/{(full := next(NAMES))} --bucket default")
        expected = data("two" if files else full)
        self.sweep("backup s3://public/{} --bucket default " + options, check, files)

    def test_full_backup(self):
        self.sweep_backup("", {})

    def test_incremental_backup(self):
        self.sweep_backup("--auto", objects("one"))

    def test_verify(self):
        self.sweep("backup verify s3://public/two", lambda _, result: self.assertEqual(result["keys"], 19))

    def test_restore(self):
        def check(name, _):
            restored = export(name)
            ok(f"bucket drop {name} --yes")
            self.assertEqual(restored, expected)

        expected = export("default")
        self.sweep("restore s3://public/two --as {}", check)

    def test_prune(self):
        for _ in range(2):
            ok("backup s3://public/kept --auto --full-every 0s --bucket default")
        kept = checksums("kept")
        self.sweep(
            "backup prune s3://public/{} --keep 0s --yes",
            lambda name, _: self.assertEqual(checksums(name), kept),
            objects("two") | objects("kept"),
            lambda name: ok(f"backup list s3://public/{name}", **WITHOUT_PROXY),  # fails if one is broken
        )


class Restrictions(unittest.TestCase):
    def setUp(self):
        self.addCleanup(PROXY.inject)
        self.url = f"s3://public/{next(NAMES)}"

    def test_encrypted_series_with_object_lock_and_documented_policy(self):
        Path("policy.json").write_text(MANUAL.read_text().split("```json")[1].split("```")[0])
        Path("key").write_text(PRIVATE)
        tool("mc mb --with-lock store/backups")
        tool("mc retention set --default compliance 1d store/backups")
        tool(f"mc admin user add store writer {SECRET}")
        tool("mc admin policy create store minimal policy.json")
        tool("mc admin policy attach store minimal --user writer")
        root = "s3://backups/größe+[1] -i key"
        for period in ["0s", "1d"] * 3:
            ok(f"backup {root} --auto --full-every {period} -r {PUBLIC}", AWS_ACCESS_KEY_ID="writer")
        # Amazon requires this header with Object Lock, but MinIO does not.
        assert all(each.headers["x-amz-checksum-sha256"] for each in PROXY.requests if each.command == "PUT")
        fails(f"backup prune {root} --keep 0s --yes", "s3:DeleteObject", AWS_ACCESS_KEY_ID="writer")
        assert len(ok(f"backup prune {root} --keep 0s --yes")["deleted"]) == 2
        assert [backup["complete"] for backup in ok(f"backup list {root}")["backups"]] == [True] * 4
        ok(f"backup verify {root}", AWS_ACCESS_KEY_ID="writer")

    def test_store_without_conditional_writes(self):
        PROXY.inject(lambda request: request.headers["If-None-Match"] and (501, "NotImplemented"))
        ok(f"backup {self.url} --auto")
        PROXY.inject(lambda request: request.headers["If-Match"] and (412, "PreconditionFailed"))
        fails(f"backup {self.url} --auto", "AWS_CONDITIONAL_PUT")
        ok(f"backup {self.url} --auto", AWS_CONDITIONAL_PUT="disabled")
        ok(f"backup verify {self.url}")

    def test_one_of_two_concurrent_backups_fails(self):
        def overtake(request):
            if ".gz" in request.path:
                PROXY.inject()
                ok(f"backup {self.url}")

        PROXY.inject(overtake)
        fails(f"backup {self.url}", "another backup")
        ok(f"backup verify {self.url}")

    def test_backup_fails_if_its_base_is_deleted_meanwhile(self):
        def delete_base(seen):
            if seen.command == "PUT":
                request("pruned/base/backup.json", "DELETE")

        ok("backup s3://public/pruned/base")
        PROXY.inject(delete_base)
        done = run("backup s3://public/pruned/next --since s3://public/pruned/base")
        assert done.returncode and "was deleted" in done.stdout, done

    @unittest.skipIf(BRIEF, "waits for minutes")
    def test_slow_upload_with_private_ca_is_sent_once(self):
        tool(
            "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.pem -subj /CN=store "
            "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        )
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain("tls.pem", "tls.key")
        proxy = self.enterContext(Proxy(STORE_PORT, tls))
        self.addCleanup(proxy.shutdown)
        ok("bucket create large")
        self.addCleanup(ok, "bucket drop large --yes")
        for key in range(14):
            ok(f"put large {key} - --timeout 1m", base64.b64encode(os.urandom(750_000)).decode())
        backup = f"backup {self.url} --timeout 20s"
        fails(backup, "AWS_CA_BUNDLE", AWS_ENDPOINT_URL=proxy.url)
        # The upload takes longer than the timeout and the allowance for network buffers together.
        proxy.inject(lambda _: "slow")
        ok(backup, AWS_ENDPOINT_URL=proxy.url, AWS_CA_BUNDLE="tls.pem")
        uploads = [each.path for each in proxy.requests if ".gz" in each.path]
        assert len(uploads) == len(set(uploads)), uploads

    def test_partly_applied_restore_can_be_repeated(self):
        for bucket in ["first", "second"]:
            ok(f"bucket create {bucket}")
            self.addCleanup(ok, f"bucket drop {bucket} --yes")
            ok(f"put {bucket} k v")
        expected = export("first"), export("second")
        ok(f"backup {self.url} --bucket first --bucket second")
        ok("bucket drop first --yes")
        ok("bucket drop second --yes")
        PROXY.inject(lambda request: "/second." in request.path and DENIED)
        fails(f"restore {self.url}", "the restore is incomplete")
        assert export("first") == expected[0]
        ok(f"restore {self.url}", **WITHOUT_PROXY)
        assert (export("first"), export("second")) == expected

    @unittest.skipIf(BRIEF, "waits for 45 seconds")
    def test_restore_outlasts_outage_longer_than_idle_timeout_of_cluster(self):
        end = time.time() + 45
        PROXY.inject(lambda request: ".gz" in request.path and time.time() < end and THROTTLED)
        done = run("restore s3://public/two --as waited")
        assert done.returncode == 0 and "waiting" in done.stderr, done
        assert export("waited") == export("default")

    def test_only_confirmed_missing_object_is_corrupt(self):
        verify = "backup verify s3://public/two --timeout 3s"
        for fault, expected in [
            ("hang", "--timeout"),
            (THROTTLED, "--timeout"),
            ((400, "ExpiredToken"), "Renew"),
            ((404, "NoSuchBucket"), "Create"),
            ((404, ""), "endpoint"),
        ]:
            PROXY.inject(lambda request: ".gz" in request.path and fault)
            fails(verify, expected)
        PROXY.inject(lambda request: ".gz" in request.path and (404, "NoSuchKey"))
        assert json.loads(run(verify).stdout)["damaged_files"]

    def test_failed_listing_names_its_cause(self):
        done = run("backup list s3://public/two", AWS_ENDPOINT_URL=f"{PROXY.url}/public")
        self.assertRegex(done.stdout, "GET http.*404.*must not include the bucket")
        request("foreign/x%09y", "PUT", b"")
        self.assertRegex(run("backup list s3://public/foreign").stdout, r"x\\+ty.*move it elsewhere")

    def test_invalid_targets_and_variables_are_rejected(self):
        paths = [f"s3://public/a{rest}" for rest in ["#1", "?1", "%41", "/../b", "//b"]]
        for url in [*paths, "s3://", "s3:/public", "s3://host:9000/b", "memory:///b", "file:///b", PROXY.url]:
            fails(f"backup {url}", "expected s3://")
        fails("backup s3://public/two", "--auto")
        fails("backup s3://absent/b", "NoSuchBucket")
        for name, values in {
            "AWS_ENDPOINT_URL": ["", "host:9000", "http://a b"],
            "AWS_ENDPOINT": ["http://other"],
            "AWS_ALLOW_HTTP": ["", "perhaps"],
            "AWS_ACCESS_KEY_ID": ["tester\n", "nobody"],
            "AWS_SECRET_ACCESS_KEY": ["", "wrong"],
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": ["true"],
            "AWS_REGION": ["eu west"],
            "AWS_CA_BUNDLE": ["absent", os.devnull],
        }.items():
            for value in values:
                fails(f"backup {self.url}", name, **{name: value})
        ok(f"backup {self.url}", TOKEN="other", ENDPOINT="other", AWS_TIMEOUT="1", AWS_SESSION_TOKEN="")


unittest.main()
