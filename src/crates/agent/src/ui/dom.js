// Elements from data. Text is only ever set as text: nothing here reads markup.

const SVG = "http://www.w3.org/2000/svg";
/** What each element was last made from. */
const made = new WeakMap();

/** Describes an element. Children: descriptions, texts, numbers, lists of them; null, false and "" are left out. */
export function h(tag, props, ...children) {
    return { tag, props: props ?? {}, children: shown(children) };
}

const shown = (described) =>
    described.flat(Infinity).filter((one) => one !== null && one !== undefined && one !== false && one !== "");

/** Makes the children of `parent` what is described, and keeps the elements that fit: focus and selection stay. */
export function render(parent, ...described) {
    const byKey = new Map();
    for (const node of parent.childNodes) {
        const key = made.get(node)?.props.key;
        if (key !== undefined) byKey.set(key, node);
    }
    let at = parent.firstChild;
    for (const wanted of shown(described)) {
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
    return node.localName === wanted.tag && made.get(node)?.props.key === wanted.props.key;
}

function create(wanted, namespace) {
    if (typeof wanted !== "object") return document.createTextNode(String(wanted));
    const isDrawn = wanted.tag === "svg" || namespace === SVG;
    const node = isDrawn ? document.createElementNS(SVG, wanted.tag) : document.createElement(wanted.tag);
    update(node, wanted);
    return node;
}

function update(node, wanted) {
    if (typeof wanted !== "object") {
        if (node.data !== String(wanted)) node.data = String(wanted);
        return;
    }
    const before = made.get(node)?.props ?? {};
    made.set(node, wanted);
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
