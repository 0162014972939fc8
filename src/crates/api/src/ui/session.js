// The user's session, and requests to the agent that served the dashboard.
//
// The access token is kept in the tab's sessionStorage, so that a reload does not sign the user out. The client secret
// stays in this module's memory, so the token can be renewed only until the next reload.

const BASE = new URL("../", document.baseURI);
const TIMEOUT_MS = 10_000;
/** How long before its expiry the access token is renewed. */
const RENEW_MARGIN_MS = 120_000;
/** The key of the access token in sessionStorage. A proxy may serve several agents under one origin. */
const STORAGE_KEY = `arctic.token ${BASE.pathname}`;

/** An error response from the API. The status is 0 if no response arrived. */
export class ApiError extends Error {
    constructor(status, body) {
        super(body.error_description ?? body.error ?? `the agent responded with HTTP status ${status}`);
        Object.assign(this, { status, code: body.code ?? "", hint: body.hint ?? "" });
    }
}

/**
 * `{token, scopes}` while a user is signed in. After a sign-in with a credential, also `{id, secret, expiresAt}`, and after a
 * renewal the `replaced` token, which stays valid for a little longer.
 */
let session = null;
let renewal = null;
/** How many milliseconds the agent's clock is ahead of the browser's. */
let clockOffset = 0;

/** Returns the current time on the agent's clock, in milliseconds. */
export const now = () => Date.now() + clockOffset;
export const isSignedIn = () => session !== null;
/** Returns whether the access token grants `scope`. A write scope includes the matching read scope. */
export const grants = (scope) =>
    ["admin", scope, scope.replace(".read", ".write")].some((s) =>
        session?.scopes.includes(`urn:tillered:arctic:${s}`),
    );

function setSession(next) {
    session = next;
    try {
        if (next) sessionStorage.setItem(STORAGE_KEY, next.token);
        else sessionStorage.removeItem(STORAGE_KEY);
    } catch {
        // The browser blocks storage, so the session ends at the next reload.
    }
}

const claimsOf = (token) => JSON.parse(atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/")));

/** Forgets the session in this tab only. */
export function forgetSession() {
    setSession(null);
}

/** Forgets the session at once, and revokes its tokens, so that it also ends in other tabs and for whoever has its link. */
export async function signOut() {
    const { token, replaced } = session;
    forgetSession();
    // The current token authorizes both requests, so it goes last.
    for (const one of [replaced, token].filter(Boolean)) {
        const headers = { authorization: `Bearer ${token}` };
        await send(`v1/oauth/tokens/${claimsOf(one).jti}`, { method: "DELETE", headers, keepalive: true });
    }
}

export async function signIn(id, secret) {
    setSession(await requestToken(id, secret));
}

/** Signs in with an access token, and returns false if the token is malformed. Only the agent verifies the token. */
export function signInWithToken(token) {
    if (!/^[\w-]+\.[\w-]+\.[\w-]+$/.test(token)) return false;
    try {
        setSession({ token, scopes: claimsOf(token).scope.split(" ") });
        return true;
    } catch {
        return false;
    }
}

/** Resumes the session that this tab had before a reload, and returns whether there was one. */
export function resumeSession() {
    try {
        return signInWithToken(sessionStorage.getItem(STORAGE_KEY) ?? "");
    } catch {
        return false;
    }
}

async function requestToken(id, secret) {
    const form = new URLSearchParams({ grant_type: "client_credentials", client_id: id, client_secret: secret });
    // Without this header, a wrong secret gets a Basic challenge, for which the browser holds the response back.
    const headers = { "x-requested-with": "fetch" };
    const granted = await (await send("v1/oauth/token", { method: "POST", headers, body: form })).json();
    const expiresAt = Date.now() + granted.expires_in * 1000;
    return { id, secret, expiresAt, token: granted.access_token, scopes: granted.scope.split(" ") };
}

async function renew() {
    const old = session;
    try {
        const renewed = await requestToken(old.id, old.secret);
        // The user may have signed out while the request was in flight.
        if (session === old) setSession({ ...renewed, replaced: old.token });
    } catch (e) {
        // The old token serves until it expires, and the next request tries again.
        if (e.status === 401 || Date.now() >= old.expiresAt) throw e;
    }
}

/** Returns a signal that aborts when either argument does. Either may be absent. Firefox before 124 cannot combine signals. */
function either(timeout, other) {
    if (!timeout || !other) return timeout ?? other;
    if (other.aborted) return other;
    const both = new AbortController();
    // The timeout always fires and removes both listeners, so none accumulate on a long-lived signal.
    for (const signal of [timeout, other]) {
        signal.addEventListener("abort", () => both.abort(signal.reason), { signal: both.signal });
    }
    return both.signal;
}

async function send(path, options = {}) {
    const timeout = options.isStream ? null : AbortSignal.timeout(options.timeoutMs ?? TIMEOUT_MS);
    const signal = either(timeout, options.signal);
    let response;
    try {
        response = await fetch(new URL(path, BASE), { cache: "no-store", ...options, signal });
    } catch (e) {
        throw new ApiError(0, {
            error: e.name === "TimeoutError" ? "the agent did not respond in time" : "cannot connect to the agent",
        });
    }
    const date = Date.parse(response.headers.get("date"));
    if (date) clockOffset = Math.abs(date - Date.now()) > 2000 ? date - Date.now() : 0;
    if (response.ok) return response;
    throw new ApiError(response.status, await response.json().catch(() => ({})));
}

/** Fetches the JSON body of an endpoint that needs no access token. */
export const callPublic = async (path) => (await send(path)).json();

/** Sends a request with the access token and returns the `Response`. If `peer` is set, the agent proxies it to that peer. */
export async function request(path, { peer, headers, json, ...options } = {}) {
    if (session?.secret && session.expiresAt - Date.now() < RENEW_MARGIN_MS) {
        renewal ??= renew().finally(() => {
            renewal = null;
        });
        await renewal;
    }
    if (!session) throw new ApiError(401, { error: "you are signed out" });
    const all = { ...headers, authorization: `Bearer ${session.token}` };
    if (peer) all["x-arctic-target-peer"] = peer;
    if (json) Object.assign(options, { method: "POST", body: JSON.stringify(json) });
    if (json) all["content-type"] = "application/json";
    return send(path, { ...options, headers: all });
}

/** Sends a request with the access token and returns the JSON body of the response. */
export const call = async (path, options) => (await request(path, options)).json();
