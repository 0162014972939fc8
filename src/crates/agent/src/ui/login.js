// Before there is a token: who this agent is, and the way in.

import { h } from "./dom.js";
import { code, field, refusal } from "./parts.js";

const LOCAL = ["localhost", "127.0.0.1", "[::1]"];

/** `identity`: null until the agent has told it. */
export function login({ identity, error, busy, submit }) {
    if (identity && !identity.cluster_id) {
        return frame(
            h("h1", null, "This agent belongs to no cluster yet"),
            h("p", null, "Make it the first member of one, in a terminal on its host:"),
            code("arctic up --name NAME"),
            h("p", null, "Or have it join one, with the line that this prints on a member:"),
            code("arctic peers invite"),
        );
    }
    const isOpen = location.protocol === "http:" && !LOCAL.includes(location.hostname);
    const sent = (event) => {
        event.preventDefault();
        const form = new FormData(event.target);
        submit(form.get("id").trim(), form.get("secret").trim());
    };
    return frame(
        h("h1", null, "Sign in"),
        h(
            "form",
            { onsubmit: sent },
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
            error && refusal(error),
            h("button", { disabled: busy }, busy ? "Signing in …" : "Sign in"),
        ),
        h(
            "div",
            { class: "quiet" },
            h("p", null, "A credential that may only read is made by"),
            code("arctic credentials create --scopes peers.read,services.read"),
            isOpen &&
                h(
                    "p",
                    null,
                    "This page comes over plain HTTP: open it in a trusted network or through an SSH tunnel only.",
                ),
        ),
        identity && h("p", { class: "quiet" }, `Agent ${identity.version}`),
    );
}

const frame = (...children) =>
    h(
        "main",
        { class: "door" },
        h("p", { class: "brand" }, h("img", { src: "icon.svg", alt: "", width: 28, height: 28 }), "Arctic"),
        children,
    );
