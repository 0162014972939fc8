// Reads what an agent says about its traffic with another inline server.
// @ts-check

/** The level of each state. A server that is bypassed uses the wire on purpose. */
export const INLINE_LEVELS = { carried: "ok", starting: "none", bypassed: "none", paused: "warn", failed: "bad" };

/**
 * Returns whether a service connects two inline servers. Such a service has no routes, and needs none.
 * @param {{automatic?: boolean, route_count?: number}} service
 */
export const isInline = (service) => Boolean(service.automatic) && service.route_count === 0;

/**
 * Returns whether traffic travels in clear although Arctic should carry it.
 * @param {?{state: string}} [traffic]
 */
export const isInterrupted = (traffic) => traffic?.state === "failed" || traffic?.state === "paused";
