// Calls to the agent that served this page. Credential and token live in this module's memory, and nowhere else.

const BASE = new URL("../", document.baseURI);
const PATIENCE_MS = 10_000;
/** A token is renewed so long before it ends. */
const EARLY_MS = 120_000;

/** An answer that says no, or none at all (status 0). */
export class Refused extends Error {
    constructor(status, body) {
        super(body.error_description ?? body.error ?? `the agent answers ${status}`);
        Object.assign(this, { status, code: body.code ?? "", hint: body.hint ?? "" });
    }
}

let held = null;
let renewal = null;
/** How far the agent's clock is ahead of this one. */
let ahead = 0;

export const now = () => Date.now() + ahead;
export const isSignedIn = () => held !== null;
/** Whether the credential holds a scope; one that writes also reads. */
export const grants = (scope) =>
    ["admin", scope, scope.replace(".read", ".write")].some((s) => held?.scopes.includes(`urn:tillered:arctic:${s}`));

export function signOut() {
    held = null;
}

export async function signIn(id, secret) {
    const form = new URLSearchParams({ grant_type: "client_credentials", client_id: id, client_secret: secret });
    const granted = await (await send("v1/oauth/token", { method: "POST", body: form })).json();
    const ends = Date.now() + granted.expires_in * 1000;
    held = { id, secret, token: granted.access_token, ends, scopes: granted.scope.split(" ") };
}

/** Aborts with the first of two signals, of which either may be absent. Firefox before 124 cannot combine them itself. */
function either(limit, other) {
    if (!limit || !other) return limit ?? other;
    if (other.aborted) return other;
    const both = new AbortController();
    // The limit always fires, so no listener stays on a signal that lives as long as its page.
    for (const signal of [limit, other]) {
        signal.addEventListener("abort", () => both.abort(signal.reason), { signal: both.signal });
    }
    return both.signal;
}

async function send(path, options = {}) {
    const limit = options.endless ? null : AbortSignal.timeout(options.patience ?? PATIENCE_MS);
    const signal = either(limit, options.signal);
    let answer;
    try {
        answer = await fetch(new URL(path, BASE), { cache: "no-store", ...options, signal });
    } catch (e) {
        throw new Refused(0, {
            error: e.name === "TimeoutError" ? "the agent does not answer" : "the agent cannot be reached",
        });
    }
    const date = Date.parse(answer.headers.get("date"));
    if (date) ahead = Math.abs(date - Date.now()) > 2000 ? date - Date.now() : 0;
    if (answer.ok) return answer;
    throw new Refused(answer.status, await answer.json().catch(() => ({})));
}

/** What needs no token. */
export const ask = async (path) => (await send(path)).json();

/** The answer itself. `peer`: who is to serve the call, by way of the called agent. */
export async function open(path, { peer, headers, json, ...options } = {}) {
    if (!held) throw new Refused(401, { error: "signed out" });
    if (held.ends - Date.now() < EARLY_MS) {
        renewal ??= signIn(held.id, held.secret).finally(() => {
            renewal = null;
        });
        await renewal;
    }
    const all = { ...headers, authorization: `Bearer ${held.token}` };
    if (peer) all["x-arctic-target-peer"] = peer;
    if (json) Object.assign(options, { method: "POST", body: JSON.stringify(json) });
    if (json) all["content-type"] = "application/json";
    return send(path, { ...options, headers: all });
}

export const call = async (path, options) => (await open(path, options)).json();
