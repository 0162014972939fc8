// Reads from a host's list of sites whether Arctic carries its traffic with another inline server.
// @ts-check

/**
 * @typedef {{peer_id: string, peer_name: string, inline: boolean, inline_addresses: string[]}} Site
 * @typedef {{network: string, peer_id: string, status: string, reason: ?string}} Offer
 * @typedef {{sites: Site[], offers: Offer[]}} SiteList The response of `/v1/sites`.
 * @typedef {{isCarried: boolean, reason: ?string}} Carriage
 */

/**
 * Returns whether a service connects two inline servers. Such a service has no routes, and needs none.
 * @param {{automatic?: boolean, route_count?: number}} service
 */
export const isInline = (service) => Boolean(service.automatic) && service.route_count === 0;

/**
 * Returns whether an offer is an address of an inline server.
 * @param {SiteList} list
 * @param {Offer} offer
 */
export const isInlineOffer = (list, offer) =>
    list.sites.some((site) => site.peer_id === offer.peer_id && site.inline_addresses.includes(offer.network));

/**
 * Says whether the host that sent `list` carries its traffic with a peer: at the address `network`, or else at any address.
 * @param {SiteList} list
 * @param {string} peerId
 * @param {string} [network]
 * @returns {Carriage}
 */
export function carriage(list, peerId, network) {
    const ofPeer = list.offers.filter((offer) => offer.peer_id === peerId && isInlineOffer(list, offer));
    const offers = ofPeer.filter((offer) => !network || offer.network === network);
    if (offers.some((offer) => offer.status === "routed")) return { isCarried: true, reason: null };
    return { isCarried: false, reason: offers[0]?.reason ?? "the other server offers no address" };
}

/**
 * Finds the inline server that offers an address, however the address is spelled.
 * @param {SiteList} list
 * @param {string} address
 * @returns {?{site: Site, network: string}}
 */
export function inlineServerAt(list, address) {
    for (const site of list.sites) {
        const network = site.inline_addresses.find((own) => canonical(own.split("/")[0]) === canonical(address));
        if (network) return { site, network };
    }
    return null;
}

/** @param {string} address An address that the agent has accepted as valid. */
const canonical = (address) => new URL(`http://[${address.includes(":") ? "" : "::ffff:"}${address}]`).hostname;
