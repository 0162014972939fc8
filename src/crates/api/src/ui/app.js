// The entry point of the dashboard. It signs the user in and out, maps the URL to a page, and schedules redraws.

import audit from "./audit.js";
import { Cluster } from "./cluster.js";
import doctor from "./doctor.js";
import { h, render } from "./dom.js";
import events from "./events.js";
import explain from "./explain.js";
import flows from "./flows.js";
import { clock, date } from "./format.js";
import { RENEW } from "./health.js";
import { Live } from "./live.js";
import { login } from "./login.js";
import overview from "./overview.js";
import { code, empty, errorMessage, head, mark, verdict, waiting } from "./parts.js";
import peers from "./peers.js";
import perf from "./perf.js";
import services from "./services.js";
import { callPublic, grants, isSignedIn, resumeSession, signIn, signInWithToken, signOut } from "./session.js";
import sites from "./sites.js";
import topology from "./topology.js";
import usage from "./usage.js";

const PAGES = { overview, topology, sites, services, flows, usage, explain, peers, perf, events, audit, doctor };
const BADGES = { live: ["ok", "Live"], reconnecting: ["warn", "Reconnecting"], stale: ["bad", "Offline"] };
/** The start of the URL fragment in a sign-in link from `arctic dashboard`. The access token follows. */
const TOKEN_PREFIX = "#token=";

const root = document.getElementById("app");
const loginState = { identity: null, notice: null, error: null, busy: false, submit: submitCredential };
let cluster = null;
let live = null;
/** The result of the open page's `load` function, and the key of the route that it was loaded for. */
let loaded = notLoaded(null);
let isMenuOpen = false;
let isDrawing = false;

function notLoaded(key) {
    return { key, value: null, error: null };
}

/** Decodes one segment of a URL path. Returns an empty string if the segment is malformed. */
function decoded(part) {
    try {
        return decodeURIComponent(part);
    } catch {
        return "";
    }
}

/** Parses a URL fragment such as `#/services/svc_…?find=x` into the name of a page and its parameters. */
function route() {
    const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
    const parts = path.split("/").map(decoded);
    const name = Object.hasOwn(PAGES, parts[0]) ? parts[0] : "overview";
    // The key omits the search text, so that typing a search does not discard the data that the page has loaded.
    const others = new URLSearchParams(query);
    others.delete("find");
    return { name, path: parts, query: new URLSearchParams(query), key: `${path}?${others}` };
}

/** Changes query parameters of the open page. An empty value removes the parameter. */
function go(changes) {
    const { path, query, name } = route();
    const isRefiningSearch = Boolean(changes.find && query.get("find"));
    for (const [key, value] of Object.entries(changes)) {
        if (value) query.set(key, value);
        else query.delete(key);
    }
    path[0] = name;
    history.replaceState(null, "", `#/${path.map(encodeURIComponent).join("/")}${String(query) && `?${query}`}`);
    if (!isRefiningSearch) load();
    draw();
}

async function submitCredential(id, secret) {
    Object.assign(loginState, { busy: true, error: null });
    draw();
    try {
        await signIn(id, secret);
        startSession();
        showPage();
    } catch (e) {
        loginState.error = e;
    }
    loginState.busy = false;
    draw();
}

/**
 * Signs in with the access token in the URL fragment, and returns whether the fragment held one. The fragment is first
 * replaced with `nextHash`, which removes the token from the address bar and from the tab's history.
 */
function followSignInLink(nextHash) {
    if (!location.hash.startsWith(TOKEN_PREFIX)) return false;
    const token = location.hash.slice(TOKEN_PREFIX.length);
    history.replaceState(null, "", nextHash.startsWith("#/") ? nextHash : "#/");
    if (signInWithToken(token)) startSession();
    else endSession("The sign-in link is incomplete. Copy the whole link, or create a new one.");
    return true;
}

function stopUpdates() {
    live?.stop();
    cluster?.stop();
    [live, cluster] = [null, null];
    loaded = notLoaded(null);
}

function startSession() {
    stopUpdates();
    Object.assign(loginState, { notice: null, error: null });
    cluster = new Cluster(changed);
    live = new Live({
        event: (event) => cluster.addEvent(event),
        changed,
        rejected: (e) => e.status === 401 && endRejectedSession(e),
    });
    live.run();
    cluster.run();
    load();
}

/** Signs out and shows the sign-in page, with `notice` as the explanation. */
function endSession(notice = null) {
    stopUpdates();
    signOut();
    Object.assign(loginState, { notice, error: null });
    draw();
}

function endRejectedSession(error) {
    if (error.code === "TOKEN_EXPIRED") endSession("Your session has expired. Sign in again.");
    else endSession(`The agent rejected your session: ${error.message.replace(/\.$/, "")}. Sign in again.`);
}

function changed() {
    if (!cluster) return;
    if (cluster.failure?.status === 401) return endRejectedSession(cluster.failure);
    if (cluster.failure?.status === 0) live.reconnect();
    draw();
}

const lacksScope = (page) => page.scope !== undefined && !grants(page.scope);

/** Calls the open page's `load` function, and calls it again every `page.every` milliseconds. */
async function load() {
    const here = route();
    const page = PAGES[here.name];
    if (loaded.key !== here.key) loaded = notLoaded(here.key);
    clearTimeout(load.next);
    if (!page.load || !cluster || lacksScope(page)) return;
    const attempt = {};
    load.last = attempt;
    let [value, error] = [loaded.value, null];
    if (!document.hidden) {
        try {
            value = await page.load({ cluster, ...here });
        } catch (e) {
            [value, error] = [e.status === 0 ? value : null, e];
        }
    }
    if (load.last !== attempt || !cluster) return;
    loaded = { key: here.key, value, error };
    const every = typeof page.every === "function" ? page.every({ cluster, ...here }) : page.every;
    if (every) load.next = setTimeout(load, every);
    draw();
}

function badge() {
    const [level, text] = BADGES[live.state];
    const since = live.state === "stale" ? ` since ${clock(live.receivedAt)}` : "";
    return h("p", { class: `badge ${level}`, role: "status", "data-state": live.state }, mark(level), text + since);
}

function suspended({ license }) {
    return [
        head("The license is suspended", "arctic license status"),
        verdict("bad", `All services stopped at ${clock(license.state_since)} and carry no traffic.`),
        h(
            "p",
            null,
            `The license expired on ${date(license.expires_at)}. Install a renewed license, which takes effect without a restart:`,
        ),
        code(RENEW),
    ];
}

function content(here) {
    const page = PAGES[here.name];
    if (cluster.license?.state === "suspended") return suspended(cluster);
    if (!cluster.status) return [head(page.title, null), cluster.failure ? errorMessage(cluster.failure) : waiting()];
    if (lacksScope(page)) {
        const scopes = page.scope === "admin" ? page.scope : `peers.read,${page.scope}`;
        return [
            head(page.title, null),
            empty(
                `This page needs the ${page.scope} scope, which your session does not have. Create a credential with that scope, and sign in with it:`,
                `arctic credentials create --scopes ${scopes}`,
            ),
        ];
    }
    // A redraw can run after the URL has changed but before `hashchange` fires, while `loaded` still belongs to the old page.
    const own = loaded.key === here.key ? loaded : notLoaded(here.key);
    return page.view({ cluster, go, loaded: own, width: root.querySelector(".head")?.clientWidth ?? 600, ...here });
}

function shell() {
    const here = route();
    const link = ([name, page]) =>
        h("li", null, h("a", { href: `#/${name}`, "aria-current": name === here.name ? "page" : null }, page.title));
    return [
        h(
            "aside",
            { class: isMenuOpen ? "open" : null },
            h("a", { class: "skip", href: location.hash || "#/", onclick: skipToContent }, "Skip to content"),
            h(
                "p",
                { class: "brand" },
                h("img", { src: "icon.svg", alt: "", width: 24, height: 24 }),
                h("span", null, cluster.own?.name ?? "Arctic"),
            ),
            cluster.status && cluster.license?.state !== "suspended" && badge(),
            h(
                "button",
                {
                    class: "menu",
                    "aria-expanded": String(isMenuOpen),
                    "aria-controls": "pages",
                    onclick: () => setMenuOpen(!isMenuOpen),
                },
                "Menu",
            ),
            h(
                "nav",
                { id: "pages", "aria-label": "Pages" },
                h("ul", null, Object.entries(PAGES).map(link)),
                h("button", { class: "plain", onclick: () => endSession() }, "Sign out"),
            ),
        ),
        h(
            "main",
            null,
            cluster.failure?.status === 0 &&
                cluster.status &&
                h(
                    "p",
                    { class: "notice" },
                    mark("warn"),
                    ` The agent is not responding. This page shows data from ${clock(live.receivedAt)}.`,
                ),
            content(here),
        ),
    ];
}

function skipToContent(event) {
    event.preventDefault();
    root.querySelector("h1")?.focus();
}

function setMenuOpen(open) {
    isMenuOpen = open;
    draw();
}

/** Draws a newly opened page, scrolls to the top, and moves the keyboard focus to the page's heading. */
function showPage() {
    draw();
    requestAnimationFrame(() => {
        root.querySelector("h1")?.focus({ preventScroll: true });
        scrollTo(0, 0);
    });
}

/** Schedules a redraw. Several calls within one animation frame cause only one. */
function draw() {
    if (isDrawing) return;
    isDrawing = true;
    requestAnimationFrame(() => {
        isDrawing = false;
        document.title = `${cluster ? `${PAGES[route().name].title} · ${cluster.own?.name ?? ""} · ` : ""}Arctic`;
        const hasSession = isSignedIn() && cluster !== null;
        root.classList.toggle("signed-in", hasSession);
        render(root, hasSession ? shell() : login(loginState));
    });
}

addEventListener("hashchange", ({ oldURL }) => {
    isMenuOpen = false;
    if (!followSignInLink(oldURL && new URL(oldURL).hash)) load();
    showPage();
});
addEventListener("resize", draw);
document.addEventListener("visibilitychange", () => {
    if (document.hidden || !cluster) return;
    cluster.wake();
    load();
});
// Relative times and the connection badge change even when no data arrives.
setInterval(() => cluster && draw(), 1000);

if (!followSignInLink("#/") && resumeSession()) startSession();
draw();
callPublic("v1/cluster/identity")
    .then(
        (identity) => Object.assign(loginState, { identity }),
        (error) => Object.assign(loginState, { error }),
    )
    .then(draw);
