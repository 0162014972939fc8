// The sign-in page.

import { h } from "./dom.js";
import { code, errorMessage, field, mark } from "./parts.js";

const LOOPBACK = ["localhost", "127.0.0.1", "[::1]"];
const WRONG_CREDENTIAL = { message: "The client ID or the client secret is wrong, or the credential was revoked." };

/** Returns the sign-in page. `identity` is null until the agent has sent it, and `notice` says why the last session ended. */
export function login({ identity, notice, error, busy, submit }) {
    if (identity && !identity.cluster_id) {
        return frame(
            h("h1", null, "This agent is not in a cluster yet"),
            step("To create a cluster, run this command on the agent's host:", "arctic up --name NAME"),
            step(
                "To join an existing cluster, run this command on one of its peers. Then run the command that it prints on the agent's host.",
                "arctic peers invite",
            ),
        );
    }
    const isUnencrypted = location.protocol === "http:" && !LOOPBACK.includes(location.hostname);
    const onsubmit = (event) => {
        event.preventDefault();
        const form = new FormData(event.target);
        submit(form.get("id").trim(), form.get("secret").trim());
    };
    return frame(
        h("h1", null, "Sign in"),
        notice && h("p", { class: "notice", role: "alert" }, mark("warn"), " ", notice),
        step("Run this command to open the dashboard already signed in:", "arctic dashboard"),
        h(
            "form",
            { key: "credential", onsubmit },
            h("h2", null, "Or sign in with a credential"),
            field("Client ID", {
                name: "id",
                required: true,
                autocomplete: "username",
                spellcheck: "false",
                autocapitalize: "none",
                placeholder: "cli_…",
            }),
            field("Client secret", {
                name: "secret",
                type: "password",
                required: true,
                autocomplete: "current-password",
                placeholder: "sec_…",
            }),
            error && errorMessage(error.status === 401 ? WRONG_CREDENTIAL : error),
            h("button", { disabled: busy }, busy ? "Signing in…" : "Sign in"),
        ),
        h(
            "div",
            { class: "quiet" },
            step(
                "To create a read-only credential, run:",
                "arctic credentials create --scopes peers.read,services.read",
            ),
            isUnencrypted &&
                h("p", null, "This page uses plain HTTP. Open it with https:// instead, unless you trust the network."),
            identity && h("p", null, `Agent ${identity.version}`),
        ),
    );
}

const step = (text, line) => h("div", { class: "step" }, h("p", null, text), code(line));

const frame = (...children) =>
    h(
        "main",
        { class: "login" },
        h("p", { class: "brand" }, h("img", { src: "icon.svg", alt: "", width: 28, height: 28 }), "Arctic"),
        children,
    );
