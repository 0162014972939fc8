// The entry point of the dashboard. It signs the user in and out, maps the URL to a page, and schedules redraws.

import audit from "./audit.js";
import { Cluster } from "./cluster.js";
import doctor from "./doctor.js";
import { h, render } from "./dom.js";
import events from "./events.js";
import explain from "./explain.js";
import flows from "./flows.js";
import { asSentence, clock, date } from "./format.js";
import { RENEW } from "./health.js";
import { Live } from "./live.js";
import { login } from "./login.js";
import overview from "./overview.js";
import { code, empty, errorMessage, head, mark, verdict, waiting } from "./parts.js";
import peers from "./peers.js";
import perf from "./perf.js";
import services from "./services.js";
import {
    callPublic,
    forgetSession,
    grants,
    isSignedIn,
    resumeSession,
    signIn,
    signInWithToken,
    signOut,
} from "./session.js";
import sites from "./sites.js";
import topology from "./topology.js";
import usage from "./usage.js";

const PAGES = { overview, topology, sites, services, flows, usage, explain, peers, perf, events, audit, doctor };
const BADGES = {
    live: ["ok", "Live"],
    reconnecting: ["warn", "Reconnecting"],
    failing: ["warn", "Not updating"],
    stale: ["bad", "Offline"],
};
/** The start of the URL fragment in a sign-in link from `arctic dashboard`. The access token follows. */
const TOKEN_PREFIX = "#token=";

const root = document.getElementById("app");
const loginState = { identity: null, notice: null, error: null, busy: false, submit: submitCredential };
let cluster = null;
let live = null;
/** The result of the open page's `load` function, when it arrived, and the key of the route that it was loaded for. */
let loaded = notLoaded(null);
let isMenuOpen = false;
let isDrawing = false;

function notLoaded(key) {
    return { key, value: null, at: null, error: null };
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

/** Ends the session at the agent too, and tells the user if that fails. */
function leave() {
    signOut().catch((e) => {
        // A token that the agent rejects needs no revocation.
        if (e.status === 401 || isSignedIn()) return;
        const rest = "The session stays valid in other tabs and through its link for up to an hour.";
        endSession(`Only this tab has signed out. ${asSentence(e.message)} ${rest}`);
    });
    endSession();
}

/** Forgets the session and shows the sign-in page, with `notice` as the explanation. */
function endSession(notice = null) {
    stopUpdates();
    forgetSession();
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

/** Returns the scope that a page needs and the session lacks, if any. */
const missingScope = (page) => ["peers.read", page.scope].find((scope) => scope && !grants(scope));

/** Calls the open page's `load` function, and calls it again every `page.every` milliseconds. */
async function load() {
    const here = route();
    const page = PAGES[here.name];
    if (loaded.key !== here.key) loaded = notLoaded(here.key);
    clearTimeout(load.next);
    if (!page.load || !cluster || missingScope(page)) return;
    const attempt = {};
    load.last = attempt;
    let next = loaded;
    if (!document.hidden) {
        try {
            next = { key: here.key, value: await page.load({ cluster, ...here }), at: Date.now(), error: null };
        } catch (error) {
            // Old data is still of use while the agent cannot respond, but not once it has refused the request.
            next = error.status === 0 || error.status >= 500 ? { ...next, error } : { ...notLoaded(here.key), error };
        }
    }
    if (load.last !== attempt || !cluster) return;
    loaded = next;
    const every = typeof page.every === "function" ? page.every({ cluster, ...here }) : page.every;
    if (every) load.next = setTimeout(load, every);
    draw();
}

function badge() {
    // The event stream can stay open while every other request fails.
    const state = live.state === "live" && cluster.isStale ? "failing" : live.state;
    const [level, text] = BADGES[state];
    const since = state === "stale" ? ` since ${clock(live.receivedAt)}` : "";
    return h("p", { class: `badge ${level}`, role: "status", "data-state": state }, mark(level), text + since);
}

function staleNotice() {
    const { failure, refreshedAt } = cluster;
    const cause = failure && (failure.status === 0 ? "The agent is not responding." : asSentence(failure.message));
    const age = `This page shows data from ${clock(refreshedAt)}, which may no longer hold.`;
    return h("p", { class: "notice" }, mark("warn"), " ", cause && `${cause} `, age);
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
    if (missingScope(page)) {
        const scopes = page.scope === "admin" ? page.scope : "peers.read,services.read";
        return [
            head(page.title, null),
            empty(
                `This page needs the ${missingScope(page)} scope, which your session does not have. Create a credential with that scope, and sign in with it:`,
                `arctic credentials create --scopes ${scopes}`,
            ),
        ];
    }
    if (!cluster.status) return [head(page.title, null), cluster.failure ? errorMessage(cluster.failure) : waiting()];
    const peer = here.query.get("peer");
    if (peer && !cluster.peers.some(({ id }) => id === peer)) {
        const back = h("a", { href: `#/${here.name}` }, `Open this page for ${cluster.own?.name}`);
        return [head(page.title, null), h("p", null, "The peer in this link is not in the cluster. ", back)];
    }
    // A redraw can run after the URL has changed but before `hashchange` fires, while `loaded` still belongs to the old page.
    const own = loaded.key === here.key ? loaded : notLoaded(here.key);
    const width = root.querySelector(".head")?.clientWidth ?? 600;
    return page.view({ cluster, live, go, loaded: own, width, ...here });
}

function shell() {
    const here = route();
    const hasSnapshot = cluster.status !== null && cluster.license?.state !== "suspended";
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
            hasSnapshot && badge(),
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
                h("button", { class: "plain", onclick: leave }, "Sign out"),
            ),
        ),
        h("main", null, hasSnapshot && cluster.isStale && staleNotice(), content(here)),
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
