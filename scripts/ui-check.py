"""What scripts/ui-check runs in a network and a mount namespace of its own: agents, a browser, and what a user does."""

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
import urllib.request
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import sync_playwright

HOSTS = {"london": "10.72.0.1", "tokyo": "10.72.0.2", "oslo": "10.72.0.3"}
# Behind tokyo.
SERVER = "10.73.2.9"
OPEN_FLOWS = 60
STAY_OPEN = f"""
import socket
clients = [socket.create_connection(("{SERVER}", 443)) for _ in range({OPEN_FLOWS})]
for client in clients:
    client.send(b"G")
print("open", flush=True)
input()
"""
# A name that is an attack where somebody takes it for markup.
MARKUP = "<img src=x onerror=alert(1)>"
PAGES = [
    "overview",
    "topology",
    "services",
    "flows",
    f"explain?src=10.72.0.1&dst={SERVER}&dport=443",
    "peers",
    "perf",
    "events",
    "audit",
    "doctor",
]
NARROW, WIDE = {"width": 390, "height": 844}, {"width": 1280, "height": 860}
# Of a list on a narrow one.
SCREENS_MAX = 3
FAULT_SHOWS_WITHIN_S = 10
PATIENCE_MS = 20_000


def run(*words, **options):
    return subprocess.run(words, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


class World:
    """Three hosts at one switch, an agent on each; london has services to tokyo."""

    def __init__(self, binaries, work):
        self.binaries, self.work, self.agents, self.server = binaries, work, {}, None
        self.clients = None
        run("mount", "--make-rprivate", "/")
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "switch", "type", "bridge")
        run("ip", "address", "add", "10.72.0.254/24", "dev", "switch")
        run("ip", "link", "set", "switch", "up")
        for host, address in HOSTS.items():
            run("ip", "netns", "add", host)
            run("ip", "link", "add", host, "type", "veth", "peer", "name", "eth0", "netns", host)
            run("ip", "link", "set", host, "master", "switch", "up")
            for words in (
                ["link", "set", "lo", "up"],
                ["address", "add", f"{address}/24", "dev", "eth0"],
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
        return run("ip", "netns", "exec", host, self.binaries / "arctic", *words, env=env, stderr=subprocess.DEVNULL)

    def form_cluster(self):
        """Client id and secret of an operator."""
        license_file = self.work / "license.json"
        terms = "--max-nodes 5 --max-services 20 --features * --days 365 --key .vendor/vendor.key".split()
        run(self.binaries / "arctic-license", "issue", *terms, "--out", license_file)
        self.cli("london", "up", "--name", "london", "--license-file", str(license_file))
        for host, name in (("tokyo", "tokyo"), ("oslo", MARKUP)):
            invitation = json.loads(self.cli("london", "peers", "invite", "-j"))["invitation"]
            self.cli(host, "up", "--name", name, "--join", invitation)
        self.cli("london", "routes", "add", "10.73.2.0/24", "--via", "tokyo", "--wait")
        made = json.loads(self.cli("london", "credentials", "create", "--scopes", "admin", "-j"))
        return made["client_id"], made["client_secret"]

    def make_flows(self):
        """Many that stay open, then one that ends and one that is refused, from london by way of tokyo."""
        run("ip", "-n", "tokyo", "address", "add", f"{SERVER}/32", "dev", "lo")
        serve = ["ip", "netns", "exec", "tokyo", sys.executable, "-m", "http.server", "443", "--bind", SERVER]
        site = self.work / "site"
        site.mkdir()
        self.server = subprocess.Popen(serve, cwd=site, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        at_london = ["ip", "netns", "exec", "london"]
        ask = [*at_london, "curl", "--silent", "--max-time", "2", "--output", "/dev/null"]
        until("the service carries", lambda: subprocess.run([*ask, f"http://{SERVER}:443/"]).returncode == 0)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.clients = subprocess.Popen([*at_london, sys.executable, "-c", STAY_OPEN], **pipes)
        self.clients.stdout.readline()
        # A busy server lets some in late, and they would count as the newest.
        shown = ["flows", "--state", "open", "-j"]
        until("all flows are open", lambda: len(json.loads(self.cli("london", *shown))) >= OPEN_FLOWS)
        subprocess.run([*ask, f"http://{SERVER}:443/"])
        subprocess.run([*ask, f"http://{SERVER}:444/"])

    def end(self):
        if self.clients:
            self.clients.kill()
            self.clients.wait()
        if self.server:
            self.server.kill()
            self.server.wait()
        for agent in self.agents.values():
            if agent.poll() is None:
                agent.send_signal(signal.SIGTERM)
        for agent in self.agents.values():
            agent.wait()


def until(what, holds, within_s=20):
    began = time.monotonic()
    while True:
        try:
            if holds():
                return time.monotonic() - began
        except OSError:
            pass
        if time.monotonic() - began > within_s:
            raise SystemExit(f"not within {within_s} s: {what}")
        time.sleep(0.05)


def answering(data):
    return lambda route: route.fulfill(json=data)


class Visitor:
    """One who signs in with a browser of his own, and notes what must not be."""

    def __init__(self, browser, base, viewport, scheme):
        self.base, self.viewport, self.wrong = base, viewport, []
        self.page = browser.new_context(viewport=viewport, color_scheme=scheme, reduced_motion="reduce").new_page()
        self.page.set_default_timeout(PATIENCE_MS)
        self.page.on(
            "console", lambda message: message.type in ("error", "warning") and self.wrong.append(message.text)
        )
        self.page.on("pageerror", lambda error: self.wrong.append(f"exception: {error}"))
        self.page.on("dialog", lambda dialog: self.wrong.append(f"a name ran as a script: {dialog.message}"))
        self.page.on("request", lambda request: self.see(request.url))
        for path, answer in self.not_offered().items():
            self.page.route(f"**{path}*", answering(answer))

    def see(self, url):
        if not url.startswith(self.base):
            self.wrong.append(f"a request to {url}")

    def not_offered(self):
        """Data as of an agent that has these routes, for one that has not."""
        with urllib.request.urlopen(f"{self.base}/v1/openapi.json") as answer:
            offered = json.load(answer)["paths"]
        return {path: answer for path, answer in DATA.items() if path not in offered}

    def sign_in(self, client_id, secret):
        self.page.goto(f"{self.base}/ui")
        # It is drawn a frame after the page has loaded.
        self.page.wait_for_selector("form")
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(client_id)
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(secret)
        self.page.keyboard.press("Enter")
        self.page.wait_for_selector(".health")

    def open(self, name):
        self.page.evaluate("name => { location.hash = `#/${name}`; }", name)
        self.page.wait_for_selector(f"nav a[href='#/{name.split('?')[0]}'][aria-current]", state="attached")
        self.page.wait_for_selector("main .waiting", state="detached")

    def judge(self, name):
        """The page as it is now."""
        violations = Axe().run(self.page).response["violations"]
        for one in violations:
            self.wrong.append(f"{name}: axe {one['id']}: {one['nodes'][0]['html'][:200]}")
        width = self.page.evaluate("document.documentElement.scrollWidth")
        if width > self.viewport["width"]:
            self.wrong.append(f"{name}: {width} px wide")
        if self.page.locator("img:not([src='icon.svg']), b").count():
            self.wrong.append(f"{name}: text has become markup")


FLOW = {
    "id": "1",
    "service_id": "svc_1",
    "service_name": "london-to-tokyo",
    "client": "10.72.0.1:50000",
    "destination": f"{SERVER}:443",
    "protocol": "tcp",
    "carrier": "tcp",
    "target_peer_id": "peer_1",
    "target_peer_name": MARKUP,
    "state": "open",
    "bytes_to_target": 1_000_000,
    "bytes_to_source": 2_000,
    "bps_to_target": 80_000_000,
    "bps_to_source": 1_000,
    "rtt_ms": 151.2,
    "started_at": "2026-01-01T00:00:00Z",
    "ended_at": None,
    "reason": None,
}
REFUSED = {
    **FLOW,
    "id": "2",
    "destination": f"{SERVER}:444",
    "state": "refused",
    "rtt_ms": None,
    "ended_at": "2026-01-01T00:00:00Z",
    "reason": "refused by <b>it</b>",
}
CHECK = {
    "id": "clock.skew",
    "status": "warn",
    "summary": "Clocks",
    "cause": "tokyo is <b>7 s</b> ahead",
    "fix": "timedatectl set-ntp true",
}
DATA = {
    "/v1/flows": {"flows": [FLOW, REFUSED], "open": 1},
    "/v1/doctor": {
        "checks": [CHECK, {"id": "kernel.tun", "status": "pass", "summary": "Tunnels", "cause": None, "fix": None}]
    },
}


def tour(browser, base, credential, viewport, scheme, shots):
    """Every page is without error, foreign request, axe's complaint and sideways scroll."""
    visitor = Visitor(browser, base, viewport, scheme)
    visitor.page.goto(f"{base}/ui/")
    visitor.page.wait_for_selector("form")
    visitor.judge("sign in")
    visitor.sign_in(*credential)
    for name in PAGES:
        visitor.open(name)
        visitor.judge(name)
        if shots:
            file = f"{re.match('[a-z]+', name)[0]}-{scheme}-{viewport['width']}.png"
            visitor.page.screenshot(path=Path(shots) / file, full_page=True)
    for name, texts in {"peers": [MARKUP], "flows": [f"{SERVER}:443", f"{SERVER}:444"]}.items():
        visitor.open(name)
        shown = visitor.page.inner_text("main")
        visitor.wrong += [f"{name}: {text} is not shown" for text in texts if text not in shown]
    if viewport is NARROW:
        high = visitor.page.evaluate("document.documentElement.scrollHeight")
        if high > SCREENS_MAX * viewport["height"]:
            visitor.wrong.append(f"flows: {high} px high for {OPEN_FLOWS} that are open")
    visitor.page.context.close()
    if visitor.wrong:
        raise SystemExit("\n".join(visitor.wrong))
    print(f"{len(PAGES)} pages, {scheme}, {viewport['width']} px: clean")


def use_keyboard(visitor):
    """From the top of the page to its content, and by a link to the next page."""
    page = visitor.page
    until("signing in leads to the page", lambda: page.locator("h1:focus").count())
    skip = page.locator(".skip")
    skip.focus()
    assert skip.bounding_box()["x"] >= 0, "the skip link is seen where it has the focus"
    page.keyboard.press("Enter")
    until("the skip link leads to the page", lambda: page.locator("h1:focus").count())
    page.focus("nav a[href='#/peers']")
    page.keyboard.press("Enter")
    until("a page that is opened has the focus", lambda: page.locator("h1:focus", has_text="Peers").count())


def draw_before_the_page_hears_of_its_address(visitor):
    """Every page, with what another one has loaded."""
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
    assert not visitor.wrong, visitor.wrong


def break_and_mend(visitor):
    page = visitor.page
    visitor.open("topology")
    edge = page.locator("[data-edge='london tokyo']")
    until("the link is measured", lambda: " ms" in edge.get_attribute("data-state"))
    run("ip", "link", "set", "tokyo", "down")
    took = until(
        "the edge shows the broken link", lambda: edge.get_attribute("data-state") == "silent", FAULT_SHOWS_WITHIN_S
    )
    visitor.open("overview")
    assert "tokyo does not answer" in page.inner_text(".health"), page.inner_text(".health")
    run("ip", "link", "set", "tokyo", "up")
    mended = until("the sentence is well again", lambda: "does not" not in page.inner_text(".health"), 40)
    print(f"a broken link shows after {took:.1f} s, a mended one after {mended:.1f} s")


def measure(visitor, shots):
    """A path, from the press of a button to what Arctic does to it."""
    page = visitor.page
    visitor.open("perf")
    assert "arctic perf " in page.inner_text(".same"), page.inner_text(".same")
    page.locator("form select").first.select_option(label="tokyo")
    page.click("form button")
    page.wait_for_selector("main .health", timeout=60_000)
    bars = page.locator(".bar")
    assert bars.count() >= 3, page.inner_text("main")
    for viewport in (NARROW, WIDE):
        visitor.viewport = viewport
        page.set_viewport_size(viewport)
        visitor.judge("perf, measured")
        if shots:
            page.screenshot(path=Path(shots) / f"perf-measured-{viewport['width']}.png", full_page=True)
    if visitor.wrong:
        raise SystemExit("\n".join(visitor.wrong))
    print(f"tokyo is measured: {page.inner_text('main .health').strip()}")


def kill_and_restart(world, visitor):
    badge = visitor.page.locator(".badge")
    until("the badge is live", lambda: badge.get_attribute("data-state") == "live")
    world.kill("london")
    lost = until("the badge says that the agent is gone", lambda: badge.get_attribute("data-state") != "live")
    world.start("london")
    back = until("the badge is live again", lambda: badge.get_attribute("data-state") == "live")
    visitor.open("peers")
    until("the page has news again", lambda: visitor.page.locator(".notice").count() == 0)
    print(f"an agent that is killed shows after {lost:.1f} s, its restart after {back:.1f} s")


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("binaries", type=Path)
    arguments.add_argument("--shots")
    options = arguments.parse_args()
    base = f"http://{HOSTS['london']}:8080"
    with tempfile.TemporaryDirectory() as work, sync_playwright() as driver:
        world = World(options.binaries.resolve(), Path(work))
        try:
            credential = world.form_cluster()
            world.make_flows()
            browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
            tour(browser, base, credential, WIDE, "light", options.shots)
            tour(browser, base, credential, NARROW, "dark", options.shots)
            visitor = Visitor(browser, base, WIDE, "light")
            visitor.sign_in(*credential)
            use_keyboard(visitor)
            draw_before_the_page_hears_of_its_address(visitor)
            measure(visitor, options.shots)
            break_and_mend(visitor)
            kill_and_restart(world, visitor)
            browser.close()
        finally:
            world.end()


main()
