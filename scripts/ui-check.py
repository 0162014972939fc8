"""Tests the dashboard in a browser against real agents. scripts/ui-check runs this file in private namespaces."""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

HOSTS = {"london": "10.72.0.1", "tokyo": "10.72.0.2", "oslo": "10.72.0.3"}
# The browser uses the dashboard of london.
BASE = f"http://{HOSTS['london']}:8080"
# The address of a server at tokyo, which london reaches only through Arctic.
SERVER = "10.73.2.9"
SERVICE = "london-to-tokyo"
OPEN_FLOWS = 60
# Its queue holds all idle clients, because a busy machine accepts them late.
WEB_SERVER = f"""
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
ThreadingHTTPServer.request_queue_size = {2 * OPEN_FLOWS}
ThreadingHTTPServer(("{SERVER}", 443), SimpleHTTPRequestHandler).serve_forever()
"""
IDLE_CLIENTS = f"""
import socket
clients = [socket.create_connection(("{SERVER}", 443)) for _ in range({OPEN_FLOWS})]
for client in clients:
    client.send(b"G")
print("open", flush=True)
input()
"""
INLINE_FLOWS = 3
ECHO_SERVER = """
import socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(100):
            self.request.send(data)
server = socketserver.ThreadingTCPServer(("", 443), Echo)
print("listening", flush=True)
server.serve_forever()
"""
BUSY_CLIENTS = f"""
import socket, time
clients = [socket.create_connection(("{HOSTS['tokyo']}", 443)) for _ in range({INLINE_FLOWS})]
print("open", flush=True)
while True:
    for client in clients:
        client.send(b"G")
        client.recv(1)
    time.sleep(0.5)
"""
# The peer name of the host oslo. It would run a script if the dashboard parsed names as HTML.
MARKUP = "<img src=x onerror=alert(1)>"
# The description of the credential that the browser signs in with.
OPERATOR = "night shift"
PAGES = [
    "overview",
    "topology",
    "services",
    "sites",
    "flows",
    "usage",
    f"explain?src=10.72.0.1&dst={SERVER}&dport=443",
    "peers",
    "perf",
    "events",
    "audit",
    "doctor",
]
NARROW, WIDE = {"width": 390, "height": 844}, {"width": 1280, "height": 860}
# The greatest height of the list of flows on a phone, in screens.
SCREENS_MAX = 3
# The dashboard polls every 3 s and waits 4 s for a peer. On a busy machine, it polls less often.
FAULT_SHOWS_WITHIN_S = 30
TIMEOUT_S = 60
# Records every claim of emptiness that the page ever draws, however briefly.
WATCH_CLAIMS = """
window.claims = new Set();
new MutationObserver(() => {
    const claim = document.body?.textContent.match(/There are no [a-z]+ yet|0 of 0|No traffic statistics|FORBIDDEN/);
    if (claim) window.claims.add(claim[0]);
}).observe(document, { subtree: true, childList: true, characterData: true });
"""
# Keeps the events and the responses of other peers from ever arriving.
HOLD_LATE_RESPONSES = """
const send = window.fetch;
window.fetch = (url, options) =>
    options.isStream || options.headers?.["x-arctic-target-peer"] ? new Promise(() => {}) : send(url, options);
"""
# Returns the words on the page that are split across lines. A break after a hyphen, slash or colon does not count.
BROKEN_WORDS = """() => {
    const broken = [];
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (texts.nextNode()) {
        const text = texts.currentNode;
        if (text.parentElement.closest("svg, .visually-hidden")) continue;
        for (const word of text.data.matchAll(/[\\w.]+/g)) {
            const range = new Range();
            range.setStart(text, word.index);
            range.setEnd(text, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map((box) => Math.round(box.top))).size > 1) broken.push(word[0]);
        }
    }
    return broken;
}"""
# Returns the labels of the map that overlap another one.
CROWDED_LABELS = """() => {
    const labels = [...document.querySelectorAll(".map text")].map((text) => [text, text.getBoundingClientRect()]);
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    return labels
        .filter(([text, a]) => labels.some(([other, b]) => other.parentNode !== text.parentNode && overlap(a, b)))
        .map(([text]) => text.textContent);
}"""


def run(*words, **options):
    return subprocess.run(words, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def until(what, condition, within_s=TIMEOUT_S):
    """Waits until `condition` returns a true value, and returns how many seconds that took."""
    began = time.monotonic()
    while True:
        try:
            if condition():
                return time.monotonic() - began
        except OSError:
            pass
        if time.monotonic() - began > within_s:
            raise SystemExit(f"timed out after {within_s} s waiting until {what}")
        time.sleep(0.1)


class World:
    """Hosts on one switch, each with an agent."""

    def __init__(self, binaries, work, hosts):
        self.binaries, self.work, self.agents, self.processes = binaries, work, {}, []
        run("ip", "link", "add", "switch", "type", "bridge")
        run("ip", "address", "add", "10.72.0.254/24", "dev", "switch")
        run("ip", "link", "set", "switch", "up")
        for host in hosts:
            run("ip", "netns", "add", host)
            run("ip", "link", "add", host, "type", "veth", "peer", "name", "eth0", "netns", host)
            run("ip", "link", "set", host, "master", "switch", "up")
            for words in (
                ["link", "set", "lo", "up"],
                ["address", "add", f"{HOSTS[host]}/24", "dev", "eth0"],
                ["link", "set", "eth0", "up"],
                ["route", "add", "default", "via", "10.72.0.254"],
            ):
                run("ip", "-n", host, *words)
            self.start(host)

    def start(self, host):
        home = self.work / host
        home.mkdir(exist_ok=True)
        settings = {
            "DATA_DIR": str(home / "data"),
            "RECOVERY_TOKEN_PATH": str(home / "recovery.token"),
            "LOG_LEVEL": "warn",
        }
        with open(home / "log", "a", encoding="utf-8") as log:
            self.agents[host] = subprocess.Popen(
                ["ip", "netns", "exec", host, self.binaries / "arctic", "agent", "run"],
                env={**os.environ, **settings},
                stdout=log,
                stderr=log,
            )
        until(
            f"the agent on {host} is live",
            lambda: urllib.request.urlopen(f"http://{HOSTS[host]}:8080/livez", timeout=2),
        )

    def kill(self, host):
        self.agents[host].kill()
        self.agents[host].wait()

    def cli(self, host, *words):
        env = {**os.environ, "XDG_CONFIG_HOME": str(self.work / host), "XDG_CACHE_HOME": str(self.work / host)}
        try:
            return run("ip", "netns", "exec", host, self.binaries / "arctic", *words, env=env, stderr=subprocess.PIPE)
        except subprocess.CalledProcessError as error:
            raise SystemExit(f"`arctic {' '.join(words)}` failed on {host}: {error.stderr}") from None

    def spawn(self, host, *words, **options):
        """Starts a process on `host` that runs until `shut_down`."""
        self.processes.append(subprocess.Popen(["ip", "netns", "exec", host, *words], **options))
        return self.processes[-1]

    def found_cluster(self, *flags):
        license_file = self.work / "license.json"
        terms = "--max-nodes 5 --max-services 20 --features * --days 365 --key .vendor/vendor.key".split()
        run(self.binaries / "arctic-license", "issue", *terms, "--out", license_file)
        self.cli("london", "up", "--name", "london", "--license-file", str(license_file), *flags)

    def join(self, host, name, *flags):
        invitation = json.loads(self.cli("london", "peers", "invite", "-j"))["invitation"]
        self.cli(host, "up", "--name", name, "--join", invitation, *flags)

    def form_inline_pair(self):
        """Makes london and tokyo inline servers, and opens connections that travel between them as packets."""
        self.found_cluster("--inline")
        self.join("tokyo", "tokyo", "--inline")
        self.cli("london", "sites", "update", "--no-short-cut", "--carry-near")
        self.wait_until_carried()
        server = HOSTS["tokyo"]
        self.spawn("tokyo", sys.executable, "-c", ECHO_SERVER, stdout=subprocess.PIPE).stdout.readline()
        self.spawn("london", sys.executable, "-c", BUSY_CLIENTS, stdout=subprocess.PIPE).stdout.readline()
        until("the flows are listed", lambda: self.cli("london", "flows", "-j").count(f"{server}:443") >= INLINE_FLOWS)

    def wait_until_carried(self):
        def is_carried(host):
            return any(offer["status"] == "routed" for offer in self.get(host, "/v1/sites")["offers"])

        until("the inline traffic is carried", lambda: all(map(is_carried, self.agents)))

    def get(self, host, path):
        return json.loads(self.cli(host, "api", "GET", path))

    def peer_id(self, name):
        return next(peer["id"] for peer in self.get("london", "/v1/peers")["peers"] if peer["name"] == name)

    def form_cluster(self):
        """Makes three gateways. tokyo and oslo cannot reach each other, so london relays for them."""
        for host, other in (("tokyo", "oslo"), ("oslo", "tokyo")):
            run("ip", "-n", host, "route", "add", "unreachable", HOSTS[other])
        self.found_cluster()
        for host, name in (("tokyo", "tokyo"), ("oslo", MARKUP)):
            self.join(host, name)
        self.cli("london", "routes", "add", "10.73.2.0/24", "--via", "tokyo", "--wait")
        self.cli("london", "uplinks", "add", "eth0", "--allowance", "20GB")
        self.cli("tokyo", "sites", "advertise", "10.73.9.0/24")
        # Without a policy, tokyo would deliver only to the network that it offers.
        for host, rule in (("london", "--from tokyo --ports tcp/22"), ("tokyo", "--from london")):
            token = str(self.work / host / "recovery.token")
            self.cli(host, "policy", "allow", *rule.split(), "--recovery-token-file", token)

    def create_credential(self, scopes, description):
        """Returns the client ID and the secret of a new credential."""
        words = ["credentials", "create", "--scopes", scopes, "--description", description, "-j"]
        created = json.loads(self.cli("london", *words))
        return created["client_id"], created["client_secret"]

    def make_audit_entry(self, credential):
        """Makes a change with `credential`, so that the audit list has an entry with the credential's name."""
        form = f"grant_type=client_credentials&client_id={credential[0]}&client_secret={credential[1]}"
        with urllib.request.urlopen(f"{BASE}/v1/oauth/token", form.encode()) as response:
            token = json.load(response)["access_token"]
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        body = json.dumps({"scopes": ["peers.read"], "description": "monitoring"}).encode()
        urllib.request.urlopen(urllib.request.Request(f"{BASE}/v1/credentials", body, headers)).close()

    def sign_in_link(self):
        """Returns the link from `arctic dashboard`, with an address at which the browser can reach london."""
        printed = self.cli("london", "dashboard", "--no-open")
        link = re.search(r"http://\S+:8080(/ui/#token=\S+)", printed)
        assert link, "`arctic dashboard --no-open` printed no sign-in link"
        return BASE + link[1]

    def make_flows(self):
        """Sends traffic from london via tokyo: many idle connections, a ping, a flow that ends and one that is refused."""
        run("ip", "-n", "tokyo", "address", "add", f"{SERVER}/32", "dev", "lo")
        site = self.work / "site"
        site.mkdir()
        silent = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.spawn("tokyo", sys.executable, "-c", WEB_SERVER, cwd=site, **silent)

        def succeeds(*words):
            return subprocess.run(["ip", "netns", "exec", "london", *words], check=False, **silent).returncode == 0

        def fetch(port):
            return succeeds("curl", "--max-time", "10", f"http://{SERVER}:{port}/")

        until("the service carries traffic", lambda: fetch(443))
        clients = self.spawn("london", sys.executable, "-c", IDLE_CLIENTS, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        clients.stdout.readline()
        # A busy server accepts some connections late, and those would be listed before the flows that follow.
        open_flows = ["flows", "--state", "open", "-j"]
        until("all flows are open", lambda: len(json.loads(self.cli("london", *open_flows))) >= OPEN_FLOWS)
        until("the server responds to a ping", lambda: succeeds("ping", "-c", "1", "-W", "2", SERVER))
        fetch(443)
        fetch(444)

    def shut_down(self):
        for process in self.processes:
            process.kill()
            process.wait()
        for agent in self.agents.values():
            if agent.poll() is None:
                agent.send_signal(signal.SIGTERM)
        for host, agent in self.agents.items():
            agent.wait()
            # The kernel removes a namespace's interfaces late, and the next setup needs their names.
            subprocess.run(["ip", "link", "delete", host], check=False)
            run("ip", "netns", "delete", host)
        run("ip", "link", "delete", "switch")


class Visitor:
    """A user with a fresh browser profile. It records errors, script dialogs and requests to other hosts as problems."""

    def __init__(self, browser, viewport=WIDE, scheme="light", shots=None):
        self.scheme, self.shots, self.problems = scheme, shots, []
        self.page = browser.new_context(viewport=viewport, color_scheme=scheme, reduced_motion="reduce").new_page()
        self.page.set_default_timeout(TIMEOUT_S * 1000)
        report = self.problems.append
        self.page.on("console", lambda message: message.type in ("error", "warning") and report(message.text))
        self.page.on("pageerror", lambda error: report(f"exception: {error}"))
        self.page.on("dialog", lambda dialog: report(f"a name ran as a script: {dialog.message}"))
        self.page.on("request", lambda request: request.url.startswith(BASE) or report(f"a request to {request.url}"))

    def sign_in(self, client_id, secret):
        self.submit_credential(client_id, secret)
        self.page.wait_for_selector(".health")

    def submit_credential(self, client_id, secret):
        """Fills in the sign-in form with the keyboard alone."""
        self.page.goto(f"{BASE}/ui")
        # The form is drawn one frame after the page has loaded.
        self.page.wait_for_selector("form")
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(client_id)
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(secret)
        self.page.keyboard.press("Enter")

    def open(self, name):
        self.page.evaluate("name => { location.hash = `#/${name}`; }", name)
        self.page.wait_for_selector(f"nav a[href='#/{re.match('[a-z]+', name)[0]}'][aria-current]", state="attached")
        self.page.wait_for_selector("main .waiting", state="detached")

    def each_page(self):
        """Opens one page after another, and yields its name and its content."""
        for name in PAGES:
            self.open(name)
            yield name.split("?")[0], self.page.locator("main")

    def stored(self):
        """Returns everything that the page keeps in the browser's storage and cookies, as one string."""
        values = "[...Object.values(sessionStorage), ...Object.values(localStorage), document.cookie]"
        return self.page.evaluate(f"{values}.join('')")

    def inspect(self, name):
        """Checks the accessibility and the layout of the open page, and saves a screenshot if requested."""
        page, width = self.page, self.page.viewport_size["width"]
        for violation in Axe().run(page).response["violations"]:
            self.problems.append(f"{name}: axe reports {violation['id']}: {violation['nodes'][0]['html'][:200]}")
        if page.evaluate("[...document.querySelectorAll('html, .table')].some(e => e.scrollWidth > e.clientWidth)"):
            self.problems.append(f"{name}: the page or a table scrolls sideways at {width} px")
        if broken := page.evaluate(BROKEN_WORDS):
            self.problems.append(f"{name}: words are split across lines at {width} px: {broken}")
        if crowded := page.evaluate(CROWDED_LABELS):
            self.problems.append(f"{name}: labels of the map overlap at {width} px: {crowded}")
        if page.locator("img:not([src='icon.svg'])").count():
            self.problems.append(f"{name}: a name was parsed as HTML")
        if self.shots:
            page.screenshot(path=Path(self.shots) / f"{name}-{self.scheme}-{width}.png", full_page=True)

    def inspect_both_themes(self, name):
        """Inspects a state that takes long to reach on a phone in the dark theme, and then on a desktop in the light one."""
        for viewport, self.scheme in ((NARROW, "dark"), (WIDE, "light")):
            self.page.set_viewport_size(viewport)
            self.page.emulate_media(color_scheme=self.scheme)
            self.inspect(name)

    def finish(self, expected=None):
        """Closes the browser profile, and exits if there was a problem that does not contain the text `expected`."""
        self.page.context.close()
        if problems := [problem for problem in self.problems if not (expected and expected in problem)]:
            raise SystemExit("\n".join(problems))


def check_every_page(browser, credential, viewport, scheme, shots):
    visitor = Visitor(browser, viewport, scheme, shots)
    page = visitor.page
    page.goto(f"{BASE}/ui/")
    page.wait_for_selector("form")
    visitor.inspect("sign-in")
    visitor.sign_in(*credential)
    for name in PAGES:
        visitor.open(name)
        visitor.inspect(name.split("?")[0])
    visitor.open("services")
    page.get_by_role("link", name=SERVICE).click()
    expect(page.locator("main")).to_contain_text("10.73.2.0/24")
    visitor.inspect("service")
    visitor.open("peers")
    page.get_by_role("link", name="tokyo").click()
    for figure in ("RTT", "Packet loss", "Rate on the wire"):
        expect(page.get_by_role("img", name=f"{figure} for tokyo")).to_be_visible()
    expect(page.get_by_role("img", name="Rate on the wire in the last minutes")).to_be_visible()
    expect(page.locator(".facts")).to_contain_text(re.compile("To tokyo.*From tokyo"))
    visitor.inspect("peer")
    shown = {
        "peers": [MARKUP, "Uplinks of london", "eth0"],
        "sites": ["10.73.9.0/24", "allow from tokyo ports tcp/22", "Policy of london"],
        "flows": [f"{SERVER}:443", f"{SERVER}:444"],
    }
    for name, texts in shown.items():
        visitor.open(name)
        for text in texts:
            expect(page.locator("main")).to_contain_text(text)
    height = page.evaluate("document.documentElement.scrollHeight")
    if viewport is NARROW and height > SCREENS_MAX * viewport["height"]:
        visitor.problems.append(f"flows: {OPEN_FLOWS} open flows make the page {height} px high")
    visitor.finish()
    print(f"every page passes in the {scheme} theme at {viewport['width']} px")


def check_problem_of_another_host(browser, world, credential):
    visitor = Visitor(browser)
    page = visitor.page
    world.cli("tokyo", "uplinks", "add", "eth0")
    run("ip", "-n", "tokyo", "link", "add", "wwan0", "type", "veth")
    world.cli("tokyo", "uplinks", "add", "wwan0", "--role", "backup")
    visitor.sign_in(*credential)
    expect(page.get_by_role("img", name="Traffic with all peers")).to_be_visible()
    page.locator(".issues li", has_text="tokyo: uplink wwan0 cannot be used").get_by_role("link").click()
    expect(page.locator("tr", has_text="wwan0")).to_contain_text("down")
    for uplink in ("wwan0", "eth0"):
        world.cli("tokyo", "uplinks", "delete", uplink)
    expect(page.locator("main")).not_to_contain_text("wwan0")
    visitor.finish()
    print("the overview opens with history, and leads to another host's dead uplink")


def check_pause(browser, world, credential):
    visitor = Visitor(browser)
    health = visitor.page.locator(".health")
    world.cli("london", "services", "pause", "london-to-tokyo")
    visitor.sign_in(*credential)
    expect(health).to_contain_text("london-to-tokyo is paused.")
    world.cli("london", "services", "resume", "london-to-tokyo")
    expect(health).not_to_contain_text("paused")
    visitor.finish()
    print("the overview names a paused service")


def day_with_a_bad_night():
    """Returns 24 hours of a peer's history, of which two have loss and delay."""
    return [
        {
            "ended_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - 300 * age)),
            "duration_ms": 300_000,
            "rtt_ms": (310 if age // 24 == 5 else 50) + age % 7,
            "loss_percent": 6 if age // 24 == 5 else 0.1,
            **dict.fromkeys(("bps_sent", "bps_received"), 800_000),
            **dict.fromkeys(("bytes_sent", "bytes_received"), 30_000_000),
        }
        for age in reversed(range(288))
    ]


def check_many_sites(browser, world, credential, screen, sites, shots):
    """Shows `sites` sites, by adding copies of tokyo to london's responses. Every fifth is down, and some have problems."""
    peers = json.loads(world.cli("london", "api", "GET", "/v1/peers"))["peers"]
    hosts = json.loads(world.cli("london", "api", "GET", "/v1/cluster/hosts"))["hosts"]
    peer, host = (next(one for one in listed if one["name"] == "tokyo") for listed in (peers, hosts))
    for number in range(len(peers) + 1, sites + 1):
        named = {"id": f"peer_{number:026}", "name": f"branch-{number:02}"}
        is_down, is_faulty = number % 5 == 0, number % 11 in (4, 5)
        problems = [("fail", "its agent does not respond")] * is_down
        problems += [("warn", "no peer responds over UDP through uplink sat0")] * is_faulty
        states = ("silent", "active") if is_faulty else ("active", "standby")
        figures = {"rtt_ms": 11 * number, "loss_percent": 4.2 * is_faulty}
        peers.append({**peer, **named, **figures, "status": "unhealthy" if is_down else "healthy"})
        report = {
            "reachable": not is_down,
            "age_s": 400 * is_down,
            "problems": [{"severity": level, "cause": cause, "fix": "Check the link."} for level, cause in problems],
            "uplinks": [
                {"name": name, "role": role, "state": state}
                for name, role, state in zip(("sat0", "wwan0"), ("primary", "backup"), states)
            ],
        }
        hosts.append({**host, **named, **report})
    visitor = Visitor(browser, *screen, shots)
    page = visitor.page
    page.route("**/v1/peers", lambda route: route.fulfill(json={"peers": peers}))
    page.route("**/v1/cluster/hosts", lambda route: route.fulfill(json={"hosts": hosts}))
    page.route("**/v1/peers/*/history", lambda route: route.fulfill(json={"intervals": day_with_a_bad_night()}))
    visitor.sign_in(*credential)
    views = (
        ("overview", "overview", "branch-05: its agent does not respond (last heard 6 min 40 s ago)"),
        ("topology", "topology", "4.2 %"),
        ("peers", "peers", "sat0 silent"),
        ("peer", f"peers/peer_{5:026}", "Uplinks (last heard 6 min 40 s ago)"),
    )
    # The first site that is down is the fifth.
    for name, path, text in views if sites >= 5 else views[1:2]:
        visitor.open(path)
        if name == "topology":
            expect(page.locator(".map, .tiles")).to_contain_text("on backup wwan0")
        expect(page.locator("main")).to_contain_text(text)
        visitor.inspect(f"{name}-{sites}-sites")
    visitor.finish()
    print(f"{sites} sites pass in the {screen[1]} theme at {screen[0]['width']} px")


def check_reload_and_sign_out(browser, credential):
    visitor = Visitor(browser)
    page = visitor.page
    page.goto(f"{BASE}/")
    expect(page).to_have_url(f"{BASE}/ui/")
    expect(page.locator(".command").first).to_have_text("arctic dashboard")
    visitor.sign_in(*credential)
    visitor.open("audit")
    page.reload()
    expect(page.locator("main table")).to_contain_text(OPERATOR)
    assert visitor.stored(), "the access token is not stored"
    assert credential[1] not in visitor.stored(), "the client secret is stored"
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("h1")).to_have_text("Sign in")
    assert not visitor.stored(), "signing out left the access token in storage"
    page.reload()
    expect(page.locator("h1")).to_have_text("Sign in")
    visitor.finish()
    print("/ leads to the dashboard, a reload keeps the session, and signing out ends it")


def check_sign_in_link(browser, world):
    visitor = Visitor(browser)
    page = visitor.page
    devtools = page.context.new_cdp_session(page)

    def follow(link):
        page.goto(link)
        page.wait_for_selector(".health")
        assert visitor.stored() == link.split("#token=")[1], "the page does not use the token of the link"
        history = devtools.send("Page.getNavigationHistory")["entries"]
        assert not any("token=" in entry["url"] for entry in history), "the token is still in the tab's history"
        assert "token=" not in page.url, "the token is still in the address bar"

    follow(world.sign_in_link())
    page.reload()
    page.wait_for_selector(".health")
    # The remaining links change only the fragment, so the browser does not load the page again.
    follow(world.sign_in_link())
    page.goto(f"{BASE}/ui/#token=truncated")
    expect(page.get_by_role("alert")).to_contain_text("The sign-in link is incomplete.")
    follow(world.sign_in_link())
    visitor.finish()
    print("the link from `arctic dashboard` signs in, also if the page is already open")


def check_rejected_tokens(browser, world, shots):
    visitor = Visitor(browser, shots=shots)
    page = visitor.page
    credential = world.create_credential("peers.read", "visitor")
    visitor.sign_in(*credential)
    visitor.open("audit")
    expect(page.locator("main")).to_contain_text("This page needs the admin scope")

    # A token is valid for an hour, so this stands in for the agent's response to an expired token.
    expired = {"error": "the token has expired", "code": "TOKEN_EXPIRED"}
    page.route("**/v1/license", lambda route: route.fulfill(status=401, json=expired))
    page.reload()
    expect(page.get_by_role("alert")).to_have_text("Your session has expired. Sign in again.")
    assert not visitor.stored(), "the expired token is still stored"
    visitor.inspect("expired")
    page.unroute("**/v1/license")

    visitor.sign_in(*credential)
    world.cli("london", "credentials", "revoke", credential[0], "--yes")
    expect(page.get_by_role("alert")).to_contain_text("The agent rejected your session")
    assert not visitor.stored(), "the revoked token is still stored"
    visitor.finish(expected="status of 401")
    print("an expired or revoked token leads to the sign-in page")


def status_with(token, host):
    """Returns the HTTP status with which the agent of `host` responds to an access token."""
    request = urllib.request.Request(f"http://{HOSTS[host]}:8080/v1/peers", headers={"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


# accepts: 128-3
def check_wrong_secret(browser, world, credential):
    visitor = Visitor(browser)
    client_id, secret = credential
    for wrong in ((client_id, secret[:-1] + ("B" if secret.endswith("A") else "A")), ("cli_unknown", secret)):
        visitor.submit_credential(*wrong)
        expect(visitor.page.get_by_role("alert")).to_contain_text("The client ID or the client secret is wrong")
    visitor.sign_in(*credential)
    visitor.finish(expected="status of 401")
    print("a wrong ID or secret is called that")


# accepts: 128-3
def check_sign_out_ends_session(browser, world, credential):
    link = world.sign_in_link()
    leaving, other = Visitor(browser), Visitor(browser)
    for visitor in (leaving, other):
        visitor.page.goto(link)
        visitor.page.wait_for_selector(".health")
    token = link.split("#token=")[1]
    request = urllib.request.Request(f"{BASE}/v1/events", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request) as events:
        leaving.page.get_by_role("button", name="Sign out").click()
        until("the token's event stream ends", lambda: leaving.page.title() and not events.readline())
    expect(other.page.get_by_role("alert")).to_contain_text("has signed out")
    leaving.page.goto(link)
    expect(leaving.page.get_by_role("alert")).to_contain_text("has signed out")
    until("tokyo rejects the token too", lambda: status_with(token, "tokyo") == 401)
    # The command line has cached the same token, and must get a new one by itself.
    world.cli("london", "peers", "list")

    other.sign_in(*credential)
    other.page.route("**/v1/oauth/tokens/*", lambda route: route.fulfill(status=502))
    other.page.get_by_role("button", name="Sign out").click()
    expect(other.page.get_by_role("alert")).to_contain_text("Only this tab has signed out.")
    for visitor in (leaving, other):
        visitor.finish(expected="Failed to load resource")
    print("signing out ends the session in other tabs, for its link and on other peers, or says that it has not")


# accepts: 128-3
def check_renewed_token(browser, world, credential):
    visitor = Visitor(browser)
    page, tokens = visitor.page, []

    def issue_short_lived(route):
        granted = route.fetch().json()
        tokens.append(granted["access_token"])
        # The dashboard renews a token in its last two minutes.
        route.fulfill(json={**granted, "expires_in": 123})

    page.route("**/v1/oauth/token", issue_short_lived, times=1)
    visitor.sign_in(*credential)
    until("the token is renewed", lambda: visitor.stored() != tokens[0])
    tokens.append(visitor.stored())
    for _, content in visitor.each_page():
        expect(content.locator(".error, .notice")).to_have_count(0)
    page.get_by_role("button", name="Sign out").click()
    until("both tokens are revoked", lambda: page.title() and all(status_with(one, "london") == 401 for one in tokens))

    page.route("**/v1/oauth/token", issue_short_lived, times=1)
    visitor.sign_in(*credential)
    page.route("**/v1/oauth/token", lambda route: route.continue_(post_data=route.request.post_data + "x"))
    expect(page.get_by_role("alert")).to_contain_text("The agent rejected your session")
    visitor.finish(expected="status of 401")
    print("every page works with a renewed token, and a secret that no longer works ends the session")


# accepts: 128-3
def check_restricted_credential(browser, world, credential):
    needs = {"perf": "admin", "audit": "admin"}
    needs.update(dict.fromkeys(("services", "sites", "flows", "usage", "explain"), "services.read"))
    for scope in ("peers.read", "services.read"):
        visitor = Visitor(browser)
        visitor.page.add_init_script(WATCH_CLAIMS)
        visitor.submit_credential(*world.create_credential(scope, "visitor"))
        for name, content in visitor.each_page():
            if missing := needs.get(name) if scope == "peers.read" else "peers.read":
                expect(content).to_contain_text(f"This page needs the {missing} scope")
            expect(content.locator(".error")).to_have_count(0)
            expect(content.locator("dt, th", has_text=re.compile("^Services$"))).to_have_count(0)
        assert not (claims := visitor.page.evaluate("[...claims]")), claims
        visitor.finish(expected="status of 403" if scope == "services.read" else None)
    print("no page shows a figure or a raw error for what a credential may not read")


# accepts: 128-3
def check_loading(browser, world, credential):
    """Reloads each page while the events and the responses of other peers are late."""
    visitor = Visitor(browser)
    page = visitor.page
    visitor.sign_in(*credential)
    page.add_init_script(WATCH_CLAIMS)
    page.add_init_script(HOLD_LATE_RESPONSES)
    for name in PAGES:
        page.evaluate("name => history.replaceState(null, '', `#/${name}`)", name)
        page.reload()
        expect(page.locator(".brand")).to_have_text("london")
        assert not (claims := page.evaluate("[...claims]")), f"{name}: {claims}"
    visitor.finish()
    print("no page calls a list empty before it has loaded")


def expect_every_page_to_be_stale(visitor):
    expect(visitor.page.locator(".badge")).not_to_have_attribute("data-state", "live")
    for _, content in visitor.each_page():
        expect(content.locator(".notice")).to_contain_text("This page shows data from")
        expect(content.locator(".health.ok")).to_have_count(0)


def expect_every_page_to_recover(visitor):
    expect(visitor.page.locator(".badge")).to_have_attribute("data-state", "live")
    for _, content in visitor.each_page():
        expect(content.locator(".error, .notice")).to_have_count(0)


# accepts: 128-3
def check_failing_requests(browser, world, credential):
    visitor = Visitor(browser)
    page = visitor.page
    visitor.sign_in(*credential)
    expect(page.locator(".badge")).to_have_attribute("data-state", "live")
    # The event stream is open already, and stays so.
    page.route("**/v1/**", lambda route: route.fulfill(status=502, body="Bad Gateway"))
    expect_every_page_to_be_stale(visitor)
    visitor.open("overview")
    visitor.inspect_both_themes("overview-stale")
    page.unroute("**/v1/**")
    expect_every_page_to_recover(visitor)

    visitor.open("flows")
    page.route("**/v1/flows?*", lambda route: route.fulfill(status=502))
    expect(page.locator("main")).to_contain_text("The data below is from")
    page.route("**/v1/services/*", lambda route: route.fulfill(status=502))
    visitor.open(f"services/svc_{0:026}")
    expect(page.get_by_role("alert")).to_contain_text("502")
    for name, path in (("overview", "history"), ("peers", "uplinks")):
        page.route(f"**/v1/{path}", lambda route: route.fulfill(status=502))
        visitor.open(name)
        expect(page.get_by_role("alert")).to_contain_text("502")
    visitor.finish(expected="status of 502")
    print("every page says that its data is old while requests fail")


# accepts: 128-3
def check_restart(browser, world, credential):
    visitor = Visitor(browser)
    visitor.sign_in(*credential)
    world.kill("london")
    try:
        expect_every_page_to_be_stale(visitor)
    finally:
        world.start("london")
    expect_every_page_to_recover(visitor)
    visitor.finish(expected="Failed to load resource")
    print("every page says that its data is old while the agent is gone, and recovers after its restart")


# accepts: 128-3
def check_paused_peer(browser, world, credential):
    visitor = Visitor(browser)
    page, tokyo = visitor.page, world.peer_id("tokyo")
    visitor.sign_in(*credential)
    world.cli("tokyo", "down")
    try:
        visitor.open(f"peers/{tokyo}")
        expect(page.locator(".issues li", has_text="Run on tokyo:arctic up").first).to_be_visible()
        for name in (*PAGES, f"peers/{tokyo}", f"doctor?peer={tokyo}", f"sites?peer={tokyo}"):
            visitor.open(name)
            expect(page.locator("main")).not_to_contain_text(re.compile("this host", re.IGNORECASE))
            expect(page.locator(".error")).to_have_count(0)
    finally:
        world.cli("tokyo", "up", "--no-invite")

    visitor.open(f"audit?peer={tokyo}")
    expect(page.locator("main")).to_contain_text("Each host keeps its own log.")
    expect(page.locator("tbody tr", has_text=re.compile("(paused|resumed) tokyo"))).to_contain_text(["resumed", "paused"])
    assert " paused tokyo." in world.cli("tokyo", "audit", "list")
    for name in ("events?type=all", "audit", f"audit?peer={tokyo}"):
        visitor.open(name)
        sentences = [text.strip() for text in page.locator("td.description").all_text_contents()]
        assert sentences, name
        for text in sentences:
            assert text.endswith(".") and re.search(f"london|tokyo|{re.escape(MARKUP)}", text), text
            assert not re.search(r"undefined|null|in_clear|\b(cli|peer|svc)_", text), text
    visitor.finish()
    print("a pause names its host on every page, and every event and audit entry is a sentence that names a peer")


# accepts: 128-3
def check_mistakes(browser, world, credential):
    visitor = Visitor(browser)
    page, content = visitor.page, visitor.page.locator("main")
    visitor.sign_in(*credential)
    visitor.open("explain")
    for source, destination, port, text in (
        (f" {HOSTS['london']} ", "192.0.2.1 ", " 443", "Arctic does not carry this packet."),
        ("london", "192.0.2.1", "", "The source address"),
        (HOSTS["london"], "fd00::1", "", "and the destination address fd00::1"),
        (HOSTS["london"], "192.0.2.1", "99999", "The port"),
    ):
        for label, value in (("Source address", source), ("Destination address", destination), ("Port", port)):
            page.get_by_label(label).fill(value)
        page.get_by_role("button", name="Explain").click()
        expect(content.locator(".health, .error")).to_contain_text(text)
    for name in ("doctor", "sites", "flows", "usage", "explain", "audit", "topology"):
        visitor.open(f"{name}?peer=peer_{0:026}")
        expect(content).to_contain_text("The peer in this link is not in the cluster.")
    visitor.open("topology")
    expect(page.locator(".cli .command")).to_have_text("arctic peers list")
    visitor.finish(expected="Failed to load resource")
    print("pasted addresses work, errors use the form's labels, and an unknown peer is called that")


# accepts: 128-3
def check_manual_route(visitor, world):
    world.cli("london", "routes", "add", "10.73.9.0/24", "--via", "tokyo", "--wait")
    visitor.open("sites")
    expect(visitor.page.locator("tr", has_text="10.73.9.0/24")).to_contain_text(re.compile(f"manual route.*{SERVICE}"))
    visitor.inspect_both_themes("sites-manual-route")
    print("an offer that a manual route carries is shown as such")


def explain_inline(source, destination):
    return f"explain?src={HOSTS[source]}&dst={HOSTS[destination]}&dport=443"


# accepts: 128-3
def check_inline_pages(browser, world, credential, shots):
    visitor = Visitor(browser, shots=shots)
    page, content = visitor.page, visitor.page.locator("main")
    visitor.sign_in(*credential)
    expect(page.locator(".facts")).to_contain_text("Services2 of 2")
    for name, _ in visitor.each_page():
        visitor.inspect_both_themes(f"inline-{name}")

    for source, destination in (("london", "tokyo"), ("tokyo", "london")):
        visitor.open(explain_inline(source, destination))
        expect(page.locator(".health")).to_have_text("Arctic carries this packet.")
        expect(content.get_by_role("link")).to_have_text(f"auto-{source}-to-{destination}")
    visitor.open("sites")
    expect(page.locator("tr", has_text=f"{HOSTS['tokyo']}/32")).to_contain_text("carried")

    visitor.open("services")
    row = page.locator("tr", has_text="auto-london-to-tokyo")
    expect(row.locator("[data-name=Connections]")).to_have_text(str(INLINE_FLOWS))
    row.get_by_role("link").click()
    expect(content).to_contain_text("This service needs no route")
    expect(content).not_to_contain_text("arctic routes add")
    visitor.inspect_both_themes("inline-service")

    visitor.open("flows")
    expect(page.locator("tr", has_text=f"{HOSTS['tokyo']}:443").first).to_contain_text("to tokyo as packets, because")
    expect(content).not_to_contain_text(re.compile("IP tunnel|source peer"))
    page.get_by_label("Show").select_option("refused")
    expect(content).to_contain_text("There are no refused flows.")
    expect(content).not_to_contain_text("are open")
    visitor.finish()
    print("every page knows that the traffic of inline servers is carried without a route")


# accepts: 128-3
def check_inline_pause(browser, world, credential, shots):
    visitor = Visitor(browser, shots=shots)
    page, content = visitor.page, visitor.page.locator("main")
    between = f"the traffic between london and tokyo ({HOSTS['tokyo']})"
    visitor.sign_in(*credential)
    world.cli("tokyo", "down")
    try:
        for name, selector, text in (
            ("services", "tr:has-text('auto-london-to-tokyo')", re.compile("in clear.*tokyo is paused")),
            ("overview", ".facts", "Services0 of 2"),
            (explain_inline("london", "tokyo"), "section", re.compile("travels in clear.*tokyo is paused")),
            (f"sites?peer={world.peer_id('tokyo')}", "main", re.compile("in clear.*tokyo is paused.*on tokyo")),
            ("events", "main", f"T{between[1:]} travels in clear, because tokyo is paused."),
        ):
            visitor.open(name)
            expect(page.locator(selector)).to_contain_text(text)
            visitor.inspect_both_themes(f"inline-paused-{name.split('?')[0]}")

        visitor.open("perf")
        page.get_by_label("Direction").select_option(label="Upload to the peer")
        page.click("form button")
        visitor.open("peers")
        page.get_by_role("link", name="Speed test").click()
        expect(content).to_contain_text("No service carried traffic with tokyo", timeout=2 * TIMEOUT_S * 1000)
        expect(page.locator(".cli")).to_contain_text("--reverse")
        expect(page.locator("table")).not_to_contain_text("in use")
    finally:
        world.cli("tokyo", "up", "--no-invite")

    world.wait_until_carried()
    visitor.open("events")
    expect(page.locator("tr", has_text="inline.").first).to_contain_text(f"Arctic carries {between}.")
    visitor.open("overview")
    expect(page.locator(".facts")).to_contain_text("Services2 of 2")
    visitor.finish()
    print("a paused inline server shows as traffic in clear, and a speed test outlasts a visit to another page")


# What can go wrong for a user of any setup.
EVERYDAY_CHECKS = [
    check_wrong_secret,
    check_sign_out_ends_session,
    check_renewed_token,
    check_restricted_credential,
    check_loading,
    check_failing_requests,
    check_mistakes,
    check_paused_peer,
]


def check_keyboard_navigation(visitor):
    page = visitor.page
    expect(page.locator("h1")).to_be_focused()
    skip = page.locator(".skip")
    skip.focus()
    assert skip.bounding_box()["x"] >= 0, "the skip link is hidden although it has the focus"
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_be_focused()
    page.focus("nav a[href='#/peers']")
    page.keyboard.press("Enter")
    expect(page.locator("h1", has_text="Peers")).to_be_focused()


def check_redraw_before_hashchange(visitor):
    """Redraws each page after the URL has changed but before `hashchange` fires, while another page's data is loaded."""
    for name in PAGES:
        visitor.open("flows")
        visitor.page.evaluate(
            """async name => {
                history.replaceState(null, "", `#/${name}`);
                dispatchEvent(new Event("resize"));
                await new Promise(requestAnimationFrame);
                await new Promise(requestAnimationFrame);
                dispatchEvent(new HashChangeEvent("hashchange"));
            }""",
            name,
        )
    assert not visitor.problems, visitor.problems


def check_flows(visitor):
    page = visitor.page
    visitor.open("flows")
    rows = page.locator("tbody tr")
    names = page.locator("td[data-name=Service]").get_by_text(SERVICE, exact=True)
    expect(names.first).to_be_visible()
    assert names.evaluate_all("names => names.every(name => name.getClientRects().length === 1)"), "a service name wraps"
    is_open = [text.startswith("open") for text in page.locator("td[data-name^=State]").all_text_contents()]
    assert is_open[0] and is_open == sorted(is_open, reverse=True), "the open flows are not listed first"
    has_one_line = "all => all.every(one => one.offsetHeight < 2 * parseFloat(getComputedStyle(one).lineHeight))"
    assert page.locator(".verdict summary").evaluate_all(has_one_line), "a verdict wraps"

    search = page.get_by_label("Search")
    # The port alone would also match the beginning of a client's port.
    search.press_sequentially(f"tcp {SERVER}:444")
    expect(rows).to_have_count(1)
    expect(rows).to_contain_text("refused")
    expect(rows.locator("[data-name=Protocol]")).to_have_text("TCP")
    expect(search).to_be_focused()

    search.fill("icmp")
    expect(rows.first.locator("[data-name=Protocol]")).to_have_text("ICMP")
    expect(rows.first.locator(".client")).to_have_text(HOSTS["london"])
    expect(rows.first.locator(".destination")).to_have_text(SERVER)

    search.fill("nonsense")
    expect(page.locator("main")).to_contain_text("0 flows match")
    search.fill("")
    until("all flows are listed again", lambda: rows.count() > OPEN_FLOWS)
    print("flows show their protocol, pings have no port, and the search finds both")


def check_busy_flow(visitor, world):
    (world.work / "site" / "large").write_bytes(bytes(20_000_000))
    fetch = ["curl", "--silent", "--output", "/dev/null"]
    run("ip", "netns", "exec", "london", *fetch, f"http://{SERVER}:443/large")
    sender = world.spawn("london", "ping", "-i", "0.1", "-s", "1000", SERVER, stdout=subprocess.DEVNULL)
    visitor.open("flows")
    first = visitor.page.locator("tbody tr").first
    expect(first).to_contain_text(re.compile("ICMP.*kbit/s"))
    world.spawn("london", *fetch, f"http://{SERVER}:445/").wait()
    expect(visitor.page.locator("main")).to_contain_text(f"{SERVER}:445")
    expect(first).to_contain_text("ICMP")
    visitor.inspect_both_themes("flows-busy")
    sender.kill()
    print("a busy flow stays above a newer one")


def check_wide_flows(browser, world, credential, shots):
    """Shows flows whose values are all long, which real traffic produces only by chance."""
    listed = json.loads(world.cli("london", "api", "GET", "/v1/flows?state=open"))
    busy = {
        **next(flow for flow in listed["flows"] if flow["protocol"] == "tcp"),
        **dict.fromkeys(("bps_to_target", "bps_to_source"), 888_800_000),
        **dict.fromkeys(("bytes_to_target", "bytes_to_source"), 888_800_000),
        "client": "192.168.100.200:54321",
        "destination": "198.51.100.200:50000",
        "service_name": "auto-frankfurt-to-singapore",
        "target_peer_name": "singapore",
        "rtt_ms": 288.8,
        "waits": [{"cause": "source_processor", "text": "frankfurt's processor", "percent": 100}],
        "advice": "Give frankfurt a faster processor.",
    }
    over_ipv6 = {**busy, "id": "ipv6", "carrier": "tunnel", "client": "[2001:db8:1234:5678:90ab:cdef:1234:5678]:54321"}
    visitor = Visitor(browser, shots=shots)
    visitor.page.route("**/v1/flows?*", lambda route: route.fulfill(json={**listed, "flows": [busy, over_ipv6]}))
    visitor.sign_in(*credential)
    visitor.open("flows")
    visitor.page.locator(".verdict summary").first.wait_for()
    visitor.inspect("flows-wide")
    visitor.page.locator(".verdict summary").first.click()
    visitor.inspect("flows-wide-verdict")
    visitor.finish()
    print("flows with long addresses, names and rates fit the screen")


def check_usage(visitor, world):
    page, content = visitor.page, visitor.page.locator("main")
    until("the download is recorded", lambda: "MB" in world.cli("london", "usage", "--since", "1d", "--destination", SERVER))
    visitor.open("usage?day=7d")
    expect(page.locator("tbody tr").first).to_contain_text(re.compile(f"{HOSTS['london']}.* MB"))
    visitor.inspect_both_themes("usage-clients")
    content.get_by_role("link", name=HOSTS["london"]).click()
    expect(content.get_by_role("link", name=SERVER)).to_be_visible()
    assert SERVER in world.cli("london", *page.inner_text(".cli .command").split()[1:])
    content.get_by_role("link", name="Remove this filter").click()
    for group in ("uplink", "peer", "day", "hour"):
        page.get_by_label("Group by").select_option(group)
        expect(page.locator("caption")).to_have_text(f"Usage by {group}")
        if group == "uplink":
            visitor.inspect_both_themes("usage-uplinks")
        page.locator("tbody a").first.click()
        expect(content.get_by_role("link", name=HOSTS["london"])).to_be_visible()
    assert HOSTS["london"] in world.cli("london", *page.inner_text(".cli .command").split()[1:])
    visitor.inspect_both_themes("usage-filtered")
    page.get_by_label("Period").select_option(index=10)
    expect(content).to_contain_text("No matching traffic")
    visitor.open("usage?day=2026-99-99&hour=x&by=x&client=nonsense")
    expect(page.get_by_role("alert")).to_contain_text("`client`: invalid IP address")
    print("the usage page breaks a download down, and its commands find the same traffic")


def check_direct_route(visitor, world):
    page = visitor.page
    world.cli("london", "routes", "add", "default", "--via", "tokyo", "--fail-open", "--wait")
    world.cli("london", "routes", "add", "10.74.0.0/24", "--via", "tokyo", "--direct", "--wait")
    visitor.open("services")
    page.locator("tr", has_text="fails open").get_by_role("link").click()
    expect(page.locator(".facts")).to_contain_text("fails open")
    expect(page.locator("tr", has_text="10.74.0.0/24")).to_contain_text("direct")
    visitor.inspect_both_themes("service-fail-open")
    visitor.open(f"explain?src={HOSTS['london']}&dst=10.74.0.1&dport=443")
    expect(page.locator(".health")).to_contain_text("goes direct")
    visitor.inspect_both_themes("explain-direct")
    print("direct routes and fail-open services are shown as such")


def check_backup(visitor, world):
    """Gives tokyo a metered second line to london, and cuts first its primary uplink and then the backup."""
    page = visitor.page
    for line in (
        "-n tokyo link add lte0 type veth peer name cell0 netns london",
        "-n london address add 10.75.0.1/24 dev cell0",
        "-n london link set cell0 up",
        "-n tokyo address add 10.75.0.2/24 dev lte0",
        "-n tokyo link set lte0 up",
        "-n tokyo route add default via 10.75.0.1 metric 50",
    ):
        run("ip", *line.split())
    world.cli("london", "uplinks", "delete", "eth0")
    world.cli("tokyo", "uplinks", "add", "eth0")
    world.cli("tokyo", "uplinks", "add", "lte0", "--role", "backup", "--allowance", "20GB")
    visitor.open("peers")
    expect(page.locator("main")).to_contain_text("lte0 standby")
    run("ip", "-n", "tokyo", "link", "set", "eth0", "down")
    for name, selector, text in (
        ("peers", "main", "on its metered backup"),
        ("topology", ".map", "on backup lte0"),
        ("events", "main", "tokyo moved to its backup lte0"),
        ("overview", ".health", "tokyo is on its backup lte0"),
    ):
        visitor.open(name)
        expect(page.locator(selector)).to_contain_text(text)
        visitor.inspect_both_themes(f"{name}-backup")
    page.get_by_role("link", name="tokyo").first.click()
    expect(page.locator(".health")).to_contain_text("of 20.0 GB left")
    visitor.inspect_both_themes("peer-backup")
    page.locator("tr", has_text="lte0").get_by_role("link").click()
    expect(page.locator(".cli")).to_contain_text("arctic usage --uplink lte0 --peer tokyo")
    expect(page.locator(".health")).to_contain_text("in total")

    run("ip", "-n", "tokyo", "link", "set", "lte0", "down")
    visitor.open("overview")
    expect(page.locator(".facts")).to_contain_text("Uplinks of tokyo0 of 2", timeout=3 * TIMEOUT_S * 1000)
    expect(page.locator(".facts")).to_contain_text("Services0 of 1")
    visitor.inspect_both_themes("overview-dark-site")
    silence = page.locator(".issues li", has_text=re.compile("respond|unreachable"))
    expect(silence).to_contain_text(["tokyo: its agent does not respond", "new connections to the Internet bypass Arctic"])
    expect(silence).to_have_count(2)
    print("a branch on its backup shows its allowance, and a dead one is listed once and has no active service")


def check_unplugged_lan(visitor):
    for line in ("link add lan0 type veth", "address add 10.73.9.1/24 dev lan0", "link set lan0 up"):
        run("ip", "-n", "tokyo", *line.split())
    visitor.open("overview")
    expect(visitor.page.locator(".issues li", has_text="lan0 has no carrier")).to_have_count(1)
    run("ip", "-n", "tokyo", "link", "delete", "lan0")
    print("a LAN without a carrier is listed once")


def check_audit(visitor):
    visitor.open("audit")
    table = visitor.page.locator("main table")
    entry = table.locator("tr", has_text="monitoring")
    expect(entry).to_contain_text(f"{OPERATOR} created the credential monitoring on london.")
    expect(entry.locator("[data-name=From]")).to_have_text("10.72.0.254")
    expect(table).not_to_contain_text(re.compile(r"::ffff:|\b(cli|peer|svc)_"))
    print("the audit list shows names and plain IPv4 addresses")


def check_relayed_link(visitor):
    page = visitor.page
    visitor.open("topology")
    expect(page.locator(".edge.relayed")).to_contain_text("via london")
    expect(page.locator(".edge-label", has_text="via london")).to_be_visible()
    expect(page.locator("tbody tr", has_text=f"{MARKUP} – tokyo")).to_contain_text("via relay london")
    expect(page.locator("tbody tr", has_text="london – tokyo")).to_contain_text("direct")
    print("the topology marks the relayed link")


def check_doctor(visitor, world):
    world.cli("london", "services", "create", "--name", "unused", "--target-peer", "tokyo")
    world.cli("london", "down")
    visitor.open("doctor")
    warnings = visitor.page.locator("section:has(> h2:text-is('Warnings'))")
    advice = visitor.page.locator("section:has(> h2:text-is('Advice'))")
    expect(warnings.locator("li strong", has_text="unused")).to_contain_text("has no route")
    expect(advice).to_contain_text("route.paused")
    expect(warnings).not_to_contain_text("route.paused")
    visitor.inspect_both_themes("doctor-warning")
    world.cli("london", "up", "--no-invite")
    world.cli("london", "services", "delete", "unused", "--yes")
    print("the heading of a warning states what is wrong, and advice stands apart")


def check_speed_test(visitor):
    page = visitor.page
    visitor.open("perf")
    expect(page.locator(".cli")).to_contain_text("arctic perf ")
    page.locator("form select").first.select_option(label="tokyo")
    page.click("form button")
    page.wait_for_selector("main .health", timeout=2 * TIMEOUT_S * 1000)
    assert page.locator(".bar").count() >= 3, page.inner_text("main")
    expect(page.locator("tbody tr", has_text="in use")).to_have_count(1)
    for viewport in (NARROW, WIDE):
        page.set_viewport_size(viewport)
        visitor.inspect("perf-result")
    assert not visitor.problems, visitor.problems
    print(f"the speed test to tokyo reports: {page.inner_text('main .health').strip()}")


def check_broken_link(visitor):
    page = visitor.page
    visitor.open("topology")
    edge = page.locator("[data-edge='london tokyo']")
    expect(edge).to_have_attribute("data-state", re.compile(" ms"))
    run("ip", "link", "set", "tokyo", "down")
    broken = until(
        "the map shows the broken link",
        lambda: edge.get_attribute("data-state") == "not responding",
        FAULT_SHOWS_WITHIN_S,
    )
    visitor.open("overview")
    expect(page.locator(".health")).to_contain_text("tokyo is not responding")
    run("ip", "link", "set", "tokyo", "up")
    restored = until("the overview shows the restored link", lambda: " not " not in page.inner_text(".health"))
    print(f"a broken link shows after {broken:.1f} s, and its recovery after {restored:.1f} s")


def check_agent_restart(visitor, world):
    badge = visitor.page.locator(".badge")
    expect(badge).to_have_attribute("data-state", "live")
    world.kill("london")
    lost = until("the badge shows that the agent is gone", lambda: badge.get_attribute("data-state") != "live")
    world.start("london")
    back = until("the badge shows that the agent is back", lambda: badge.get_attribute("data-state") == "live")
    visitor.open("peers")
    expect(visitor.page.locator(".notice")).to_have_count(0)
    print(f"a killed agent shows after {lost:.1f} s, and its restart after {back:.1f} s")


def check_gateways(browser, world, shots):
    world.form_cluster()
    credential = world.create_credential("admin", OPERATOR)
    world.make_audit_entry(credential)
    world.make_flows()
    screens = [(WIDE, "light"), (NARROW, "dark")]
    if shots:
        screens += [(WIDE, "dark"), (NARROW, "light")]
    for viewport, scheme in screens:
        check_every_page(browser, credential, viewport, scheme, shots)
        for sites in (4, 5, 50):
            check_many_sites(browser, world, credential, (viewport, scheme), sites, shots)
    check_wide_flows(browser, world, credential, shots)
    check_pause(browser, world, credential)
    check_problem_of_another_host(browser, world, credential)
    check_reload_and_sign_out(browser, credential)
    check_sign_in_link(browser, world)
    check_rejected_tokens(browser, world, shots)
    for check in EVERYDAY_CHECKS:
        check(browser, world, credential)
    visitor = Visitor(browser, shots=shots)
    visitor.sign_in(*credential)
    check_keyboard_navigation(visitor)
    check_redraw_before_hashchange(visitor)
    check_flows(visitor)
    check_busy_flow(visitor, world)
    check_audit(visitor)
    check_relayed_link(visitor)
    check_doctor(visitor, world)
    check_speed_test(visitor)
    check_usage(visitor, world)
    check_broken_link(visitor)
    check_agent_restart(visitor, world)
    check_restart(browser, world, credential)
    check_unplugged_lan(visitor)
    check_manual_route(visitor, world)
    check_direct_route(visitor, world)
    check_backup(visitor, world)
    # The browser logs each request that failed while a link or an agent was down.
    visitor.finish(expected="Failed to load resource")


def check_inline_pair(browser, world, shots):
    world.form_inline_pair()
    credential = world.create_credential("admin", OPERATOR)
    check_inline_pages(browser, world, credential, shots)
    check_inline_pause(browser, world, credential, shots)
    for check in (*EVERYDAY_CHECKS, check_restart):
        check(browser, world, credential)


SETUPS = {"gateways": (list(HOSTS), check_gateways), "inline": (["london", "tokyo"], check_inline_pair)}


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("binaries", type=Path, help="the directory that contains arctic and arctic-license")
    arguments.add_argument("--shots", metavar="DIR", help="save a screenshot of every page in this directory")
    arguments.add_argument("--only", choices=SETUPS, help="test only this setup")
    options = arguments.parse_args()
    expect.set_options(timeout=TIMEOUT_S * 1000)

    run("mount", "--make-rprivate", "/")
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
    run("ip", "link", "set", "lo", "up")
    for name in [options.only] if options.only else SETUPS:
        print(f"== {name}")
        hosts, check = SETUPS[name]
        with tempfile.TemporaryDirectory() as work, sync_playwright() as driver:
            world = World(options.binaries.resolve(), Path(work), hosts)
            try:
                browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
                check(browser, world, options.shots)
                browser.close()
            finally:
                world.shut_down()


if __name__ == "__main__":
    main()
