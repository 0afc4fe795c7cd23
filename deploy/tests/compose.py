#!/usr/bin/env python3
"""Runs the compose file on Podman, and tests the alerts and the dashboard against that cluster.

Usage: deploy/tests/compose.py MAINSTAY_BINARY

It needs root, docker-compose, prometheus, and the Debian packages that `verify` installs along with Podman. It needs no
registry, because it builds the images from the binary and from this machine's Prometheus. Grafana doesn't run, so the
test sends the dashboard's queries to Prometheus itself.
"""

import base64
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MEMBERS = ["m1", "m2", "m3"]
PATIENCE = 180  # The longest wait for anything, in seconds.
# These settings let Podman run without systemd, even inside another container.
PODMAN = """
containers = { cgroups = "disabled", default_ulimits = [], log_driver = "k8s-file" }
engine = { runtime = "crun", cgroup_manager = "cgroupfs", events_logger = "file", lock_type = "file" }
network = { network_backend = "netavark", network_config_dir = "/run/networks" }
"""
# Our changes to the compose file. Some alerts use metrics that only exist with an audit log and with limits.
OVERRIDE = """
services:
  grafana: {profiles: [never]}
  m1:
    environment: {ETCD_AUDIT_LOG: /tmp/audit.log, ETCD_LIMITS_FILE: /etc/limits}
    volumes: ["${WORK}/limits:/etc/limits:ro"]
"""
STARTED = time.time()
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def step(text):
    print(f"{text} ({time.time() - STARTED:.0f} s)", flush=True)


def run(*command, typed="", **options):
    done = subprocess.run(command, input=typed, text=True, capture_output=True, timeout=PATIENCE, **options)
    assert done.returncode == 0, f"{command} has failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def eventually(check):
    """Calls a function until it stops raising errors."""
    end = time.time() + PATIENCE
    while True:
        try:
            return check()
        except (AssertionError, OSError):
            if time.time() > end:
                raise
            time.sleep(1)


def equal(found, expected):
    assert found == expected, f"found {found}, but expected {expected}"


def compose(*arguments):
    return run("docker-compose", *arguments)


def mainstay(member, *arguments):
    return compose("exec", member, "mainstay", *arguments)


def start_podman(work):
    """Starts an engine of our own, which sees none of this machine's images, volumes and networks."""
    run("ip", "link", "set", "lo", "up")
    # The bridge's MAC address changes as containers come and go. Unless it tells them, they lose their DNS server.
    Path("/proc/sys/net/ipv4/conf/all/arp_notify").write_text("1")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    if os.path.ismount("/sys/fs/cgroup/unified"):
        run("umount", "/sys/fs/cgroup/unified")  # crun refuses a mixture of cgroup versions.
    (work / "podman.conf").write_text(PODMAN)
    (work / "storage.conf").write_text(f'storage = {{ driver = "vfs", graphroot = "{work}/s", runroot = "/run/s" }}')
    (work / "override.yaml").write_text(OVERRIDE)
    (work / "limits").write_text("/app/ keys=100000\n")
    os.environ.update(
        CONTAINERS_CONF=f"{work}/podman.conf",
        CONTAINERS_STORAGE_CONF=f"{work}/storage.conf",
        DOCKER_HOST="unix:///run/podman.sock",
        COMPOSE_FILE=f"{ROOT}/deploy/compose/compose.yaml:{work}/override.yaml",
        MAINSTAY_IMAGE="localhost/mainstay",
        WORK=str(work),
    )
    subprocess.Popen(["podman", "system", "service", "--time=0", os.environ["DOCKER_HOST"]], stderr=subprocess.DEVNULL)
    eventually(lambda: compose("ls"))
    # Podman leaves it to systemd's timers to start the health checks.
    checks = "while sleep 5; do podman ps --quiet --filter=name=mainstay-m | xargs -rn1 podman healthcheck run; done"
    subprocess.Popen(checks, shell=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def build_images(work, binary, prometheus_image):
    def copy_libraries(program, root):
        """Unlike the programs in the real images, the ones that we test may be linked dynamically."""
        libraries = subprocess.run(["ldd", program], text=True, capture_output=True).stdout
        for library in re.findall(r"(/\S+) \(0x", libraries):
            # The image has no ld.so.cache, so the loader only searches its default directories.
            place = library if "/ld-linux" in library else f"/usr/lib/{Path(library).name}"
            run("install", "-D", library, f"{root}{place}")

    (work / "mainstay").symlink_to(binary)
    script = 'touch "$0"/{LICENSE,THIRD-PARTY}; . packaging/common.sh; . packaging/build.sh; pack_image test "$0"'
    run("bash", "-euc", script, work, cwd=ROOT, env=os.environ | {"DIST_DIR": str(work)})
    # Podman copies the whole image for each container, and most of a debug build is debug information.
    run("strip", work / "image/test/usr/local/bin/mainstay")
    copy_libraries(binary, work / "image/test")
    dockerfile = ROOT / "packaging/Dockerfile"
    run("podman", "build", "--build-arg=TARGETARCH=test", "--file", dockerfile, "--tag=mainstay", work / "image")

    root, program = work / "prometheus", shutil.which("prometheus")
    run("install", "-D", program, root / "bin/prometheus")
    copy_libraries(program, root)
    (root / "Dockerfile").write_text('FROM scratch\nCOPY . /\nENTRYPOINT ["/bin/prometheus"]\n')
    run("podman", "build", "--tag", prometheus_image, root)


def follow_guide(heading):
    """Runs the commands in a section of the guide, and returns their output."""
    section = (ROOT / "docs/guides/compose.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    script = "".join(re.findall(r"^```sh.*?\n(.*?)^```", section, re.M | re.S))
    script = script.replace("docker compose", "docker-compose").replace("docker ", "podman ")
    # On Podman 4.3, Compose would also replace the containers that are already running.
    return run("bash", "-euc", script.replace(" up ", " up --no-recreate "), cwd=ROOT)


class Traffic(threading.Thread):
    """Writes, reads, watches and renews a lease through m1, and remembers which writes were acknowledged."""

    def __init__(self):
        super().__init__(daemon=True)
        self.written, self.ended = set(), threading.Event()
        self.watch = self.call("watch", create_request={"key": self.encode("/app/"), "range_end": self.encode("/app0")})
        self.lease = json.load(self.call("lease/grant", TTL=600))["ID"]
        self.start()

    @staticmethod
    def encode(text):
        return base64.b64encode(text.encode()).decode()

    def call(self, path, **body):
        return HTTP.open(f"http://127.0.0.1:2379/v3/{path}", json.dumps(body).encode(), PATIENCE)

    def run(self):
        for number in itertools.count():
            if self.ended.wait(0.2):
                return
            key = f"/app/orders/{number}"
            try:
                self.call("kv/put", key=self.encode(key), value=self.encode("new")).read()
                self.written.add(key)
                self.call("kv/range", key=self.encode(key)).read()
                self.call("lease/keepalive", ID=self.lease).read()
                self.call("kv/range", key=self.encode(key), revision=2**60).read()  # A request that always fails.
            except urllib.error.HTTPError:
                pass

    def stop(self):
        assert self.is_alive(), "m1 has stopped responding"
        self.ended.set()
        self.join()
        self.watch.close()
        assert self.written


class Monitoring:
    """Asks Prometheus what Grafana would ask."""

    def __init__(self):
        self.url = "http://127.0.0.1:9090"
        dashboard = json.loads((ROOT / "deploy/helm/mainstay/files/dashboard.json").read_text())
        self.variables = dashboard["templating"]["list"]
        panels = [panel for top in dashboard["panels"] for panel in [top, *top.get("panels", [])]]
        self.panels = [panel for panel in panels if panel["type"] != "row"]
        self.values = {"__rate_interval": "20s"}  # Four scrape intervals.

    def get(self, path, **parameters):
        try:
            return json.load(HTTP.open(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{parameters}: {error.read().decode()}") from None

    def expand(self, query):
        return re.sub(r"\$(\w+)", lambda name: self.values[name[1]], query)

    def choose_variables(self):
        """Gives each variable its first option, as Grafana does when it opens the dashboard."""
        options = {}
        for variable in self.variables:
            if variable["type"] == "query":
                selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
                found = self.get(f"label/{label}/values", **{"match[]": self.expand(selector)})
                options[variable["name"]] = found
                self.values[variable["name"]] = variable.get("allValue", found[0] if found else "")
        equal(options, {"job": ["mainstay"], "namespace": [], "cluster": [], "member": [f"{m}:2381" for m in MEMBERS]})

    def texts(self, title):
        """The texts that a panel with value mappings shows at the moment."""
        panel = next(panel for panel in self.panels if panel["title"] == title)
        texts = panel["fieldConfig"]["defaults"]["mappings"][0]["options"]
        series = self.get("query", query=self.expand(panel["targets"][0]["expr"]))["result"]
        return sorted(texts[one["value"][1]]["text"] for one in series)

    def expect(self, quorum, backups, roles, alerts=(), no_alerts=()):
        """Waits until the dashboard shows this state, and these alerts are pending or firing."""

        def check():
            shown = [self.texts(title) for title in ["Quorum", "Backups", "Roles over time"]]
            equal(shown, [[quorum], [backups], roles])
            active = self.get("alerts")["alerts"]
            assert "error expanding template" not in json.dumps(active), active
            names = {alert["labels"]["alertname"] for alert in active}
            equal(names & {*alerts, *no_alerts}, set(alerts))

        eventually(check)

    def check_queries(self):
        """Every query must have returned a number at some time, and so must each selector in a query or an alert."""
        rules = [rule for group in self.get("rules")["groups"] for rule in group["rules"]]
        equal([rule["name"] for rule in rules if rule["health"] != "ok"], [])
        queries = [self.expand(target["expr"]) for panel in self.panels for target in panel["targets"]]
        texts = queries + [rule["query"] for rule in rules]
        selectors = {selector for text in texts for selector in re.findall(r"\w+\{[^}]*\}", text)}
        # This cluster has no journal. The black-box tests check those metrics against the member of a real one.
        queries = [query for query in queries if "mainstay_journal_" not in query]
        selectors = {selector for selector in selectors if "mainstay_journal_" not in selector}
        # This metric only exists while Kubernetes is filling the store.
        selectors = {selector for selector in selectors if "mainstay_quota_reserve_refusing" not in selector}
        assert rules and queries and selectors

        def has_data(query):
            series = self.get("query_range", query=query, start=STARTED, end=time.time(), step=2)["result"]
            return any(value != "NaN" for one in series for _, value in one["values"])

        eventually(lambda: equal([query for query in [*queries, *selectors] if not has_data(query)], []))
        step(f"{len(queries)} dashboard queries and {len(selectors)} selectors have data, and {len(rules)} rules work")


def check_files(services):
    for service in services.values():
        equal({port["host_ip"] for port in service["ports"]}, {"127.0.0.1"})
        for volume in service["volumes"]:
            assert volume["type"] == "volume" or Path(volume["source"]).is_file(), volume

    def last_stage(path):
        stage = (ROOT / path).read_text().rpartition("\nFROM ")[2]
        return stage.replace("--from=build /dist/image/", "")

    equal(last_stage("Dockerfile"), last_stage("packaging/Dockerfile"))

    rules = (ROOT / "deploy/helm/mainstay/files/alerts.yaml").read_text()
    tests = (ROOT / "deploy/tests/alerts.yaml").read_text()
    for rule in rules.split("- alert: ")[1:]:
        name = rule.split()[0]
        assert f'alertname="{name}"' in tests, f"deploy/tests/alerts.yaml never sees {name} fire"
        # The test `pages_that_the_sources_name_exist` follows these links.
        assert re.search(r"runbook_url: docs/\S+\.md", rule), f"{name} has no runbook"


def check_cluster():
    def check_keys():
        for name in MEMBERS:
            equal(traffic.written - set(mainstay(name, "get", "--prefix", "/app/", "--keys-only").split()), set())

    def check_content_type():
        """Prometheus 3, which the compose file names, refuses metrics without it. The version that we run doesn't."""
        template = "{{.NetworkSettings.Networks.mainstay_default.IPAddress}}"
        address = run("podman", "inspect", "--format", template, "mainstay-m1-1")
        equal(HTTP.open(f"http://{address.strip()}:2381/metrics").headers.get_content_type(), "text/plain")

    def member_ids():
        return {one["name"]: one["ID"] for one in json.loads(mainstay("m1", "member", "list", "-w", "json"))["members"]}

    step("two of the three members wait")
    compose("up", "--detach", "prometheus", "m1", "m2")
    monitoring = Monitoring()
    eventually(monitoring.choose_variables)
    waiting = ["EtcdMemberWaiting", "EtcdBackupMetricsAbsent", "EtcdMemberDown"]
    monitoring.expect("No leader", "Off", ["Down", "Waiting", "Waiting"], waiting, ["EtcdNoLeader"])
    check_content_type()
    equal(subprocess.run(["podman", "healthcheck", "run", "mainstay-m1-1"], capture_output=True).returncode, 1)

    step("the guide starts the cluster")
    assert "hello" in follow_guide("Start the cluster")
    check_content_type()
    for port in 2379, 22379, 32379:
        HTTP.open(f"http://127.0.0.1:{port}/readyz")
    traffic = Traffic()
    roles = ["Follower", "Follower", "Leader"]
    resolved = [*waiting, "EtcdMemberMissing", "EtcdNoLeader", "EtcdBackupsOff", "EtcdBackupOld", "EtcdMetricsAbsent"]
    monitoring.expect("Complete", "Current", roles, no_alerts=resolved)

    step("m3 stops, and the guide deletes its volume")
    before = member_ids()
    compose("stop", "m3")
    assert run("podman", "wait", "mainstay-m3-1").strip() != "137", "m3 was killed instead of shutting down"
    monitoring.expect("Degraded", "Current", ["Down", "Follower", "Leader"], ["EtcdMemberDown", "EtcdPeerUnreachable"])
    follow_guide("Lose a disk")
    after = member_ids()
    equal(sorted(after), MEMBERS)
    equal([name for name in MEMBERS if before[name] != after[name]], ["m3"])

    step("the backup volume fails")
    backups = Path(run("podman", "volume", "inspect", "--format={{.Mountpoint}}", "mainstay_backups").strip())
    backups.chmod(0)
    monitoring.expect("Complete", "Failing", roles, ["EtcdBackupFailing"], resolved)
    monitoring.check_queries()
    backups.chmod(0o1777)
    traffic.stop()
    check_keys()

    # Prometheus keeps running, because it would show series that ended during its restart for another five minutes.
    step("the members' containers are replaced")
    compose("rm", "--stop", "--force", *MEMBERS)
    compose("up", "--detach", "--wait", *MEMBERS)
    equal(member_ids(), after)
    check_keys()

    # The second time, the target holds the backups of two clusters, and only the newer one has the last key.
    for key in "/app/first", "/app/second":
        step("all members lose their volumes")
        mainstay("m1", "put", key, "value")
        traffic.written.add(key)
        mainstay("m1", "backup", "now")
        cluster_id = json.loads(mainstay("m1", "get", key, "-w", "json"))["header"]["cluster_id"]
        compose("rm", "--stop", "--force", *MEMBERS)
        run("podman", "volume", "rm", *[f"mainstay_{name}" for name in MEMBERS])
        compose("up", "--detach", *MEMBERS)
        eventually(lambda: equal("mainstay recover" in compose("logs", "m1"), True))
        choice = [f"--cluster-id={cluster_id}"] if key == "/app/second" else []
        recover = ["mainstay", "recover", "--as=replacement", *choice]
        run("docker-compose", "exec", "-T", "m1", *recover, typed="m2 m3\n")
        eventually(check_keys)
    monitoring.expect("Complete", "Current", roles, no_alerts=resolved)


def test(binary, work):
    os.umask(0o022)
    start_podman(work)
    services = json.loads(compose("--profile=never", "config", "--format=json"))["services"]
    check_files(services)
    build_images(work, binary, services["prometheus"]["image"])
    try:
        check_cluster()
    except BaseException:
        print(compose("logs", "--tail=25"))
        raise
    step("passed")


def main():
    if os.getpid() == 1 and len(sys.argv) == 3:
        return test(Path(sys.argv[1]), Path(sys.argv[2]))
    if len(sys.argv) != 2 or os.geteuid() != 0:
        sys.exit(__doc__)
    # All processes, mounts and networks of the test end with these namespaces.
    isolated = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory() as work:
        sys.exit(subprocess.call([*isolated, sys.executable, __file__, Path(sys.argv[1]).resolve(strict=True), work]))


if __name__ == "__main__":
    main()
