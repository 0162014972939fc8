// The frame around the pages: who is signed in, which page is open, and when it is drawn again.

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
import { code, empty, head, mark, refusal, verdict, waiting } from "./parts.js";
import peers from "./peers.js";
import perf from "./perf.js";
import services from "./services.js";
import { ask, grants, isSignedIn, signIn, signOut } from "./session.js";
import topology from "./topology.js";

const PAGES = { overview, topology, services, flows, explain, peers, perf, events, audit, doctor };
const BADGES = { live: ["ok", "Live"], reconnecting: ["warn", "Reconnecting"], stale: ["bad", "Stale"] };

const root = document.getElementById("app");
const entry = { identity: null, error: null, busy: false, submit: enter };
let cluster = null;
let live = null;
/** What the open page has loaded for itself, and for which place. */
let loaded = nothing(null);
let isMenuOpen = false;
let isDrawing = false;

function nothing(place) {
    return { place, value: null, error: null };
}

/** A part of an address; nothing where somebody has broken it. */
function decoded(part) {
    try {
        return decodeURIComponent(part);
    } catch {
        return "";
    }
}

/** The page and its parameters, from `#/services/svc_…?find=x`. */
function place() {
    const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
    const parts = path.split("/").map(decoded);
    const name = Object.hasOwn(PAGES, parts[0]) ? parts[0] : "overview";
    return { name, path: parts, query: new URLSearchParams(query), text: location.hash };
}

/** Changes parameters of the open page; empty ones go. */
function go(changes) {
    const { path, query, name } = place();
    for (const [key, value] of Object.entries(changes)) {
        if (value) query.set(key, value);
        else query.delete(key);
    }
    path[0] = name;
    history.replaceState(null, "", `#/${path.map(encodeURIComponent).join("/")}${query.size ? `?${query}` : ""}`);
    load();
    draw();
}

async function enter(id, secret) {
    Object.assign(entry, { busy: true, error: null });
    draw();
    try {
        await signIn(id, secret);
        begin();
        arrive();
    } catch (e) {
        entry.error = e;
    }
    entry.busy = false;
    draw();
}

function begin() {
    cluster = new Cluster(changed);
    live = new Live({
        event: (event) => cluster.take(event),
        changed,
        refused: (e) => e.status === 401 && leave(e),
    });
    live.run();
    cluster.run();
    load();
}

function leave(why = null) {
    live?.stop();
    cluster?.stop();
    [live, cluster] = [null, null];
    loaded = nothing(null);
    signOut();
    entry.error = why;
    draw();
}

function changed() {
    if (!cluster) return;
    if (cluster.failure?.status === 401) return leave(cluster.failure);
    if (cluster.failure?.status === 0) live.doubt();
    draw();
}

const lacksScope = (page) => page.scope !== undefined && !grants(page.scope);

/** Has the open page load what only it needs, now and then every so often. */
async function load() {
    const here = place();
    const page = PAGES[here.name];
    if (loaded.place !== here.text) loaded = nothing(here.text);
    clearTimeout(load.next);
    if (!page.load || !cluster || lacksScope(page)) return;
    const began = {};
    load.last = began;
    let [value, error] = [loaded.value, null];
    if (!document.hidden) {
        try {
            value = await page.load({ cluster, ...here });
        } catch (e) {
            [value, error] = [e.status === 0 ? value : null, e];
        }
    }
    if (load.last !== began || !cluster) return;
    loaded = { place: here.text, value, error };
    if (page.every) load.next = setTimeout(load, page.every);
    draw();
}

function badge() {
    const [level, text] = BADGES[live.state];
    const since = live.state === "stale" ? ` since ${clock(live.heardAt)}` : "";
    return h("p", { class: `badge ${level}`, role: "status", "data-state": live.state }, mark(level), text + since);
}

function suspended({ license }) {
    return [
        head("The license is suspended", "arctic license status"),
        verdict("bad", `All services have stopped; since ${clock(license.state_since)} nothing is carried.`),
        h(
            "p",
            null,
            `The license expired on ${date(license.expires_at)}. A renewed one takes effect at once, without a restart:`,
        ),
        code(RENEW),
    ];
}

function content(here) {
    const page = PAGES[here.name];
    if (cluster.license?.state === "suspended") return suspended(cluster);
    if (!cluster.status) return [head(page.title, null), cluster.failure ? refusal(cluster.failure) : waiting()];
    if (lacksScope(page)) {
        const scopes = page.scope === "admin" ? page.scope : `peers.read,${page.scope}`;
        return [
            head(page.title, null),
            empty(
                `This credential lacks the scope ${page.scope}. One that has it is made by`,
                `arctic credentials create --scopes ${scopes}`,
            ),
        ];
    }
    // The address changes before anybody hears of it.
    const own = loaded.place === here.text ? loaded : nothing(here.text);
    return page.view({ cluster, go, loaded: own, width: root.querySelector(".head")?.clientWidth ?? 600, ...here });
}

function shell() {
    const here = place();
    const link = ([name, page]) =>
        h("li", null, h("a", { href: `#/${name}`, "aria-current": name === here.name ? "page" : null }, page.title));
    return [
        h(
            "aside",
            { class: isMenuOpen ? "open" : null },
            h("a", { class: "skip", href: location.hash || "#/", onclick: toContent }, "Skip to the page"),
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
                    onclick: () => turnMenu(!isMenuOpen),
                },
                "Menu",
            ),
            h(
                "nav",
                { id: "pages", "aria-label": "Pages" },
                h("ul", null, Object.entries(PAGES).map(link)),
                h("button", { class: "plain", onclick: () => leave() }, "Sign out"),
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
                    ` The agent does not answer; this is how it was at ${clock(live.heardAt)}.`,
                ),
            content(here),
        ),
    ];
}

function toContent(event) {
    event.preventDefault();
    root.querySelector("h1")?.focus();
}

function turnMenu(open) {
    isMenuOpen = open;
    draw();
}

/** Draws another page, and begins at its top: with the keyboard too. */
function arrive() {
    draw();
    requestAnimationFrame(() => {
        root.querySelector("h1")?.focus({ preventScroll: true });
        scrollTo(0, 0);
    });
}

/** Draws once a frame at most. */
function draw() {
    if (isDrawing) return;
    isDrawing = true;
    requestAnimationFrame(() => {
        isDrawing = false;
        document.title = `${cluster ? `${PAGES[place().name].title} · ${cluster.own?.name ?? ""} · ` : ""}Arctic`;
        render(root, isSignedIn() && cluster ? shell() : login(entry));
    });
}

addEventListener("hashchange", () => {
    isMenuOpen = false;
    load();
    arrive();
});
addEventListener("resize", draw);
document.addEventListener("visibilitychange", () => {
    if (document.hidden || !cluster) return;
    cluster.wake();
    load();
});
// Ages and the badge change without news.
setInterval(() => cluster && draw(), 1000);

draw();
ask("v1/cluster/identity")
    .then(
        (identity) => Object.assign(entry, { identity }),
        (error) => Object.assign(entry, { error }),
    )
    .then(draw);
