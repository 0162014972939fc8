// A minimal virtual DOM. Strings always become text nodes and are never parsed as HTML, so names cannot inject markup.

const SVG = "http://www.w3.org/2000/svg";
/** The description that each DOM element was last rendered from. */
const rendered = new WeakMap();

/** Describes an element. A child is a description, a string, a number or an array of these. Null, false and "" are skipped. */
export function h(tag, props, ...children) {
    return { tag, props: props ?? {}, children: flatten(children) };
}

const flatten = (described) =>
    described.flat(Infinity).filter((one) => one !== null && one !== undefined && one !== false && one !== "");

/** Updates the children of `parent` to match the descriptions. Elements are reused, which preserves focus and selection. */
export function render(parent, ...described) {
    const byKey = new Map();
    for (const node of parent.childNodes) {
        const key = rendered.get(node)?.props.key;
        if (key !== undefined) byKey.set(key, node);
    }
    let at = parent.firstChild;
    for (const wanted of flatten(described)) {
        const key = wanted.props?.key;
        let node = key === undefined ? at : byKey.get(key);
        byKey.delete(key);
        if (node && fits(node, wanted)) {
            if (node === at) at = at.nextSibling;
            else parent.insertBefore(node, at);
            update(node, wanted);
        } else {
            node = create(wanted, parent.namespaceURI);
            parent.insertBefore(node, at);
        }
    }
    while (at) {
        const after = at.nextSibling;
        at.remove();
        at = after;
    }
}

function fits(node, wanted) {
    if (typeof wanted !== "object") return node.nodeType === Node.TEXT_NODE;
    return node.localName === wanted.tag && rendered.get(node)?.props.key === wanted.props.key;
}

function create(wanted, namespace) {
    if (typeof wanted !== "object") return document.createTextNode(String(wanted));
    const isSvg = wanted.tag === "svg" || namespace === SVG;
    const node = isSvg ? document.createElementNS(SVG, wanted.tag) : document.createElement(wanted.tag);
    update(node, wanted);
    return node;
}

function update(node, wanted) {
    if (typeof wanted !== "object") {
        if (node.data !== String(wanted)) node.data = String(wanted);
        return;
    }
    const before = rendered.get(node)?.props ?? {};
    rendered.set(node, wanted);
    render(node, wanted.children);
    for (const name of Object.keys({ ...before, ...wanted.props })) {
        const value = wanted.props[name];
        if (name !== "key" && value !== before[name]) set(node, name, value);
    }
}

function set(node, name, value) {
    if (name.startsWith("on") || name === "value" || name === "checked") node[name] = value ?? null;
    else if (value === undefined || value === null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
}
