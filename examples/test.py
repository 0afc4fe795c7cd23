#!/usr/bin/env python3
"""Tests the recipes in all three languages against a server, while injecting faults.

Usage: examples/test.py SERVER_BINARY [FILTER]

The server can be Mainstay or etcd. FILTER selects the tests whose name contains it, such as "python", "lock" or
"go/election". Dependencies and binaries go to ${CARGO_TARGET_DIR:-target}/examples.

Each test has a server of its own. The program under test reaches it through a relay, which can cut the connection,
let it die silently, or hold back chosen messages. The test itself uses the server's JSON API.
"""

import base64
import concurrent.futures
import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.request
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
OUTPUT = (SOURCES.parent / os.environ.get("CARGO_TARGET_DIR", "target") / "examples").resolve()
PATIENCE = 45  # The longest wait for anything, in seconds.
# The caller's settings must reach neither the server nor the programs.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("ETCD_", "MAINSTAY_")) and not name.lower().endswith("_proxy")
}


def install_go():
    subprocess.run(["go", "build", "-o", f"{OUTPUT}/go/", "./..."], cwd=SOURCES / "go", check=True)
    return lambda recipe: [OUTPUT / "go" / recipe]


def install_python():
    python = OUTPUT / "python/bin/python"
    if not (OUTPUT / "python/bin/pip").exists():
        subprocess.run([sys.executable, "-m", "venv", OUTPUT / "python"], check=True)
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--requirement", SOURCES / "python/requirements.txt"], check=True)
    return lambda recipe: [python, "-B", SOURCES / f"python/{recipe}.py"]


def install_node():
    # Node.js looks for packages next to the program, so the programs are copied as well.
    shutil.copytree(
        SOURCES / "node", OUTPUT / "node", dirs_exist_ok=True, ignore=shutil.ignore_patterns("node_modules")
    )
    npm = ["npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"]
    subprocess.run(npm, cwd=OUTPUT / "node", check=True, stdout=subprocess.DEVNULL)
    return lambda recipe: ["node", OUTPUT / f"node/{recipe}.mjs"]


class Process:
    """A child process, whose output lines a test can wait for."""

    def __init__(self, command, **environment):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        self.child = subprocess.Popen(command, env=ENVIRONMENT | environment, text=True, **pipes)
        self.lines = {"stdout": [], "stderr": []}  # Pairs of arrival time and text. None marks the end.
        self.position = {"stdout": 0, "stderr": 0}
        self.changed = threading.Condition()
        for stream in self.lines:
            threading.Thread(target=self.collect, args=[stream], daemon=True).start()

    def collect(self, stream):
        with getattr(self.child, stream) as pipe:
            for line in pipe:
                self.append(stream, line.rstrip("\n"))
        self.append(stream, None)

    def append(self, stream, line):
        with self.changed:
            self.lines[stream].append((time.monotonic(), line))
            self.changed.notify_all()

    def expect(self, pattern, skip=None, stream="stdout"):
        """Returns the match for the next line. Only lines that match `skip` may come before it."""
        deadline = time.monotonic() + PATIENCE
        lines = self.lines[stream]
        with self.changed:
            while True:
                more = self.changed.wait_for(lambda: self.position[stream] < len(lines), deadline - time.monotonic())
                assert more, f"timed out waiting for {pattern!r}"
                self.seen_at, line = lines[self.position[stream]]
                self.position[stream] += 1
                assert line is not None, f"the program ended before {pattern!r}"
                if match := re.fullmatch(pattern, line):
                    return match
                assert skip and re.fullmatch(skip, line), f"expected {pattern!r}, but got {line!r}"

    def expect_log(self, text):
        self.expect(f".*{text}.*", skip=".*", stream="stderr")

    def stop(self, number=signal.SIGTERM):
        self.child.send_signal(number)
        self.expect_exit()

    def expect_exit(self):
        status = self.child.wait(PATIENCE)
        assert status == 0, f"exit status {status}"

    def kill(self):
        self.child.kill()
        self.child.wait()

    def transcript(self):
        lines = sorted((at, stream, text) for stream, all in self.lines.items() for at, text in all if text)
        title = " ".join(map(str, self.child.args))
        return "\n".join([title, *(f"  {at:.2f} {stream}: {text[:200]}" for at, stream, text in lines[-25:])])


class Relay:
    """Forwards HTTP/2 frames between a program and the server, and injects network faults."""

    def __init__(self, port):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.lock = threading.Lock()
        self.sockets = []
        self.silenced = set()
        self.is_cut = False
        self.watch_marker = self.hidden_marker = None
        threading.Thread(target=self.accept, args=[port], daemon=True).start()

    def accept(self, port):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                with self.lock:
                    if self.is_cut:
                        client.close()
                        continue
                    server = socket.create_connection(("127.0.0.1", port))
                    self.sockets += [client, server]
                for arguments in ([client, server, True], [server, client, False]):
                    threading.Thread(target=self.forward, args=arguments, daemon=True).start()

    def forward(self, source, sink, from_client):
        hidden_streams = set()
        with contextlib.suppress(OSError), source.makefile("rb") as reader:
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if from_client:
                sink.sendall(reader.read(24))  # The connection preface.
            while len(header := reader.read(9)) == 9:
                payload = reader.read(int.from_bytes(header[:3], "big"))
                is_data, stream = header[3] == 0, header[5:]
                if is_data and from_client and self.watch_marker and self.watch_marker in payload:
                    self.requests_seen += 1
                    if self.requests_seen == 2:
                        self.watch_held.set()
                        self.watch_released.wait(PATIENCE)
                if is_data and not from_client and self.hidden_marker and self.hidden_marker in payload:
                    hidden_streams.add(stream)
                if source not in self.silenced and not (is_data and stream in hidden_streams):
                    sink.sendall(header + payload)
        if source not in self.silenced:
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)

    def cut(self):
        """Closes all connections, and refuses new ones until `heal`."""
        with self.lock:
            self.is_cut = True
            for each in self.sockets:
                with contextlib.suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)

    def silence(self):
        """Drops all traffic on the open connections without closing them, as a firewall might."""
        with self.lock:
            self.silenced.update(self.sockets)

    def heal(self):
        self.is_cut = False
        self.hidden_marker = None

    def hide_events(self, prefix):
        """Withholds the events of a watch on the prefix, while all other traffic continues."""
        self.hidden_marker = prefix.encode()

    def hold_watch(self, prefix):
        """Lets the next read of the prefix pass, and holds back the watch request that follows it."""
        self.requests_seen = 0
        self.watch_held, self.watch_released = threading.Event(), threading.Event()
        self.watch_marker = prefix[:-1].encode() + b"0"  # Both requests contain the end of the range.

    def close(self):
        self.cut()
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        for each in [self.listener, *self.sockets]:
            each.close()


def encode(text):
    return base64.b64encode(text.encode()).decode()


def reserve_port():
    """Returns a socket that occupies an ephemeral port, and refuses connections."""
    reserved = socket.socket()
    reserved.bind(("127.0.0.1", 0))
    return reserved


class Scene:
    """The server, the relay and the programs of one test."""

    def __init__(self, cleanup, binary, command):
        self.cleanup, self.command, self.programs = cleanup, command, []
        self.dead_port = cleanup.enter_context(reserve_port()).getsockname()[1]
        for attempts_left in (2, 1, 0):  # Another process can take a port before the server binds it.
            with reserve_port() as client, reserve_port() as peer:
                self.port, peer_port = client.getsockname()[1], peer.getsockname()[1]
            self.url, peer_url = f"http://127.0.0.1:{self.port}", f"http://127.0.0.1:{peer_port}"
            server = Process([
                binary,
                f"--data-dir={cleanup.enter_context(tempfile.TemporaryDirectory())}/data",
                f"--listen-client-urls={self.url}",
                f"--advertise-client-urls={self.url}",
                f"--listen-peer-urls={peer_url}",
                f"--initial-advertise-peer-urls={peer_url}",
                f"--initial-cluster=default={peer_url}",
                "--unsafe-no-fsync",
            ])  # fmt: skip
            cleanup.callback(server.kill)
            try:
                server.expect_log("ready to serve client requests")
                break
            except AssertionError:
                assert attempts_left, server.transcript()
        self.relay = Relay(self.port)
        cleanup.callback(self.relay.close)

    def start(self, *arguments, direct=False):
        """Starts the program behind the relay, or else with a dead endpoint and the server's own."""
        endpoints = f"127.0.0.1:{self.dead_port},{self.url}" if direct else self.relay.endpoint
        program = Process([*self.command, *arguments], ETCD_ENDPOINTS=endpoints)
        self.cleanup.callback(program.kill)
        self.programs.append(program)
        return program

    def call(self, path, **request):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{self.url}/v3/{path}", json.dumps(request).encode(), PATIENCE) as response:
            return json.load(response)

    def put(self, key, value):
        return self.call("kv/put", key=encode(key), value=encode(value))

    def delete(self, key):
        self.call("kv/deleterange", key=encode(key))

    def keys(self, prefix):
        """Returns the keys under the prefix, oldest first."""
        found = self.call("kv/range", key=encode(prefix), range_end=encode(prefix[:-1] + "0")).get("kvs", [])
        return sorted(found, key=lambda kv: int(kv["create_revision"]))

    def revoke_oldest(self, prefix):
        self.call("lease/revoke", ID=self.keys(prefix)[0]["lease"])

    def compact(self):
        """Discards the whole history, including the revision that an idle watch would resume from."""
        self.put("unrelated", "1")
        self.call("kv/compaction", revision=self.put("unrelated", "2")["header"]["revision"], physical=True)

    @contextlib.contextmanager
    def cut_off_and_compacted(self):
        """Keeps the program from seeing the changes in the block, which are then compacted."""
        self.relay.cut()
        yield
        self.compact()
        self.relay.heal()

    @contextlib.contextmanager
    def late_watch(self, program):
        """Delays the watch from `hold_watch` until the changes in the block are compacted, so that it must fail."""
        assert self.relay.watch_held.wait(PATIENCE), "the program started no watch"
        yield
        self.compact()
        self.relay.watch_released.set()
        program.expect_log("compacted")


def test_config(scene):
    scene.relay.hold_watch("config/shop/")
    app = scene.start()
    app.expect("config: greeting=hello workers=4")
    with scene.late_watch(app):
        scene.put("config/shop/workers", "8")
    app.expect("config: greeting=hello workers=8")

    # A transaction arrives as one change, and a bad value changes nothing.
    settings = {"config/shop/greeting": "hi", "config/shop/workers": "9"}
    puts = [{"request_put": {"key": encode(key), "value": encode(value)}} for key, value in settings.items()]
    scene.call("kv/txn", success=puts)
    app.expect("config: greeting=hi workers=9")
    scene.put("config/shop/workers", "many")
    app.expect("rejected: workers must be a number from 1 to 99")

    with scene.cut_off_and_compacted():
        scene.delete("config/shop/greeting")
        scene.put("config/shop/workers", "2")
    app.expect("config: greeting=hello workers=2")
    scene.put("config/shop/workers", "3")
    app.expect("config: greeting=hello workers=3")

    # Only keepalive pings can reveal this fault.
    scene.relay.silence()
    scene.put("config/shop/workers", "5")
    app.expect("config: greeting=hello workers=5")
    app.stop()


def test_flags(scene):
    off, half, on = (
        "new-checkout: alice=off bob=off carol=off",
        "new-checkout: alice=off bob=on carol=on",
        "new-checkout: alice=on bob=on carol=on",
    )
    # The program serves its defaults while the server is unreachable.
    scene.put("flags/new-checkout", "100")
    scene.relay.cut()
    scene.relay.hold_watch("flags/")
    app = scene.start()
    app.expect(off)
    app.expect_log("retrying")
    scene.relay.heal()
    app.expect(on)
    with scene.late_watch(app):
        scene.put("flags/new-checkout", "50")
    app.expect(half)
    scene.put("flags/new-checkout", "101")
    app.expect(off)

    # A flag with a lease is turned off when the lease expires.
    lease = scene.call("lease/grant", TTL=600)["ID"]
    scene.call("kv/put", key=encode("flags/new-checkout"), value=encode("100"), lease=lease)
    app.expect(on)
    with scene.cut_off_and_compacted():
        scene.call("lease/revoke", ID=lease)
    app.expect(off)
    app.stop(signal.SIGINT)


def test_discovery(scene):
    scene.relay.hold_watch("services/web/")
    watcher = scene.start("watch")
    watcher.expect("instances: none")
    with scene.late_watch(watcher):
        stable = scene.start("register", "a:80", direct=True)
        stable.expect("registered a:80")
    watcher.expect("instances: a:80")
    flaky = scene.start("register", "b:80")
    flaky.expect("registered b:80")
    watcher.expect("instances: a:80 b:80")

    scene.revoke_oldest("services/web/")
    watcher.expect("instances: b:80")
    stable.expect("registration ended")
    stable.expect("registered a:80")
    watcher.expect("instances: a:80 b:80")

    # The lease of an instance that is cut off expires, and the instance comes back afterwards.
    witness = scene.start("watch", direct=True)
    witness.expect("instances: a:80 b:80")
    with scene.cut_off_and_compacted():
        flaky.expect("registration ended")
        witness.expect("instances: a:80")
        stable.stop(signal.SIGINT)
        witness.expect("instances: none")
    flaky.expect("registered b:80")
    watcher.expect("instances: b:80", skip="instances: none")
    flaky.stop()
    assert not scene.keys("services/web/"), "the key outlived the program"
    watcher.expect("instances: none")
    watcher.stop()


def check_exclusion(scene, name, arguments, waiting, won, working, lost):
    """Checks what the lock and the election have in common. Returns the holder, its token and a waiting rival."""
    prefix = name + "/"

    # The server's lock service uses the same keys as etcdctl, and keeps the program waiting.
    lease = scene.call("lease/grant", TTL=600)["ID"]
    scene.call("lock/lock", name=encode(name), lease=lease)
    scene.relay.hold_watch(prefix)
    first = scene.start(arguments[0])
    first.expect(waiting)
    with scene.late_watch(first):
        scene.call("lease/revoke", ID=lease)
    tokens = [int(first.expect(won)[1])]
    second = scene.start(arguments[1], direct=True)
    second.expect(waiting)

    def hand_over(old, new):
        old.expect(lost, skip=working)
        tokens.append(int(new.expect(won, skip=waiting)[1]))
        assert tokens[-1] > tokens[-2], f"the tokens do not increase: {tokens}"

    # A short outage does not cost the lock: the holder works on for longer than its lease's TTL.
    scene.relay.cut()
    scene.compact()
    scene.relay.heal()
    for _ in range(12):
        first.expect(working)

    # A holder whose renewals get no reply stops before its lease expires and the rival takes over.
    scene.relay.silence()
    scene.relay.is_cut = True
    hand_over(first, second)
    assert first.seen_at < second.seen_at, "both programs held the lock at once"
    scene.relay.cut()
    scene.compact()
    scene.relay.heal()
    first.expect(waiting)

    scene.revoke_oldest(prefix)
    hand_over(second, first)
    second.expect(waiting)
    return first, tokens[-1], second


def test_lock(scene):
    waiting, won, working = "waiting for the lock", r"acquired the lock with token (\d+)", r"wrote step \d+"
    first, token, second = check_exclusion(
        scene, "locks/report", ["1000", "1000"], waiting, won, working, "job interrupted"
    )

    # The holder is not told that its key is gone, so only the fencing token can stop it.
    first.expect(working)
    scene.relay.hide_events("locks/report/")
    scene.call("kv/deleterange", key=scene.keys("locks/report/")[0]["key"])
    newer = int(second.expect(won)[1])
    first.expect(f"write refused: token {token} is stale", skip=working)
    first.expect("job interrupted")
    first.stop()
    stored = scene.call("kv/range", key=encode("report/token"))["kvs"][0]["value"]
    assert int(base64.b64decode(stored)) == newer, "the stale write was stored"

    last = scene.start("2", direct=True)
    last.expect(waiting)
    second.stop(signal.SIGINT)
    for line in (won, "wrote step 1", "wrote step 2", "job done"):
        last.expect(line, skip=waiting)
    last.expect_exit()


def test_election(scene):
    won = r"elected with token (\d+)"
    alice, _, bob = check_exclusion(
        scene, "elections/scheduler", ["alice", "bob"], "following .*", won, "working", "stepped down"
    )
    leader = scene.call("election/leader", name=encode("elections/scheduler"))
    assert leader["kv"]["value"] == encode("alice"), "the election service names another leader"

    # A leader that was paused beyond its lease does no more work when it wakes up.
    alice.child.send_signal(signal.SIGSTOP)
    bob.expect(won)
    woken_at = time.monotonic()
    alice.child.send_signal(signal.SIGCONT)
    while alice.expect("working|stepped down")[0] == "working":
        assert alice.seen_at < woken_at, "the old leader worked after its pause"
    alice.expect("following bob")

    bob.stop()
    bob.expect("stepped down", skip="working")
    alice.expect(won)
    alice.stop(signal.SIGINT)
    assert not scene.keys("elections/scheduler/"), "the key outlived the leader"


LANGUAGES = {"go": install_go, "python": install_python, "node": install_node}
# The slowest tests come first, so that they overlap with the others.
RECIPES = {
    "election": test_election,
    "lock": test_lock,
    "config": test_config,
    "discovery": test_discovery,
    "flags": test_flags,
}


def run_test(binary, language, recipe, command):
    started, scene = time.monotonic(), None
    try:
        with contextlib.ExitStack() as cleanup:
            scene = Scene(cleanup, binary, command)
            RECIPES[recipe](scene)
    except Exception:
        transcripts = [program.transcript() for program in scene.programs] if scene else []
        print("\n".join([f"FAILED {language}/{recipe}", traceback.format_exc(), *transcripts]), flush=True)
        return False
    print(f"ok     {language}/{recipe} ({time.monotonic() - started:.0f} s)\n", end="", flush=True)
    return True


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    binary, wanted = sys.argv[1], "".join(sys.argv[2:])
    tests = [(language, recipe) for recipe in RECIPES for language in LANGUAGES if wanted in f"{language}/{recipe}"]
    if not tests:
        sys.exit(f"no test matches {wanted!r}")
    OUTPUT.mkdir(parents=True, exist_ok=True)
    commands = {language: LANGUAGES[language]() for language in dict(tests)}
    # The tests spend most of their time waiting for leases, so many can share a core.
    with concurrent.futures.ThreadPoolExecutor(9) as pool:
        results = list(pool.map(lambda test: run_test(binary, *test, commands[test[0]](test[1])), tests))
    print(f"{sum(results)} of {len(results)} tests passed")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
