// The nodes by zone, with the regions and the load of each core.

import { bar, byId, element } from "./dom.js";
import { compact, counted, size } from "./format.js";
import { storeFinding } from "./health.js";

/** @type {(core: Core, index: number) => HTMLElement} */
function coreTile(core, index) {
  const busy = `${Math.round(100 * core.busy)}% busy`;
  const regions = core.hottest.map(({ region, is_leader, load }) => {
    const chip = element("span", is_leader ? "region leader" : "region", String(region));
    chip.title = `Region ${region}, ${is_leader ? "leader" : "follower"}: load ${compact(load)}`;
    return chip;
  });
  const total = element("span", "", element("span", "muted", "load "), element("b", "", compact(core.load)));
  return element(
    "div",
    "core",
    element("div", "spread", element("span", "muted", `core ${index}`), total),
    bar([{ share: core.busy, className: core.busy > 0.9 ? "fill-warning" : "fill", title: busy }]),
    element("div", "muted", `${counted(core.regions, "region")} · ${busy}`),
    element("div", "chips", ...regions),
  );
}

/** @type {(store: Store, state: State) => HTMLElement} */
function nodeCard(store, state) {
  const level = storeFinding(store, state)?.level ?? "healthy";
  const space = store.capacity ? ` · ${size(store.available)} of ${size(store.capacity)} free` : "";
  const back = store.can_go_back_to ? `can go back to ${store.can_go_back_to}` : "cannot go back";
  const cores = store.cores.length ? store.cores.map(coreTile) : [element("span", "muted", "No recent load report")];
  return element(
    "article",
    `node ${level}`,
    element(
      "div",
      "spread",
      element("span", "", element("b", "", `Store ${store.id} `), element("span", "muted", store.address)),
      element("span", "status", store.status),
    ),
    element("div", "muted", `${counted(store.regions, "region")} · ${counted(store.leaders, "leader")}${space}`),
    element("div", "muted", store.release ? `Release ${store.release} · ${back}` : ""),
    element("div", "chips", ...store.labels.map(([key, value]) => element("span", "label", `${key}=${value}`))),
    element("div", "cores", ...cores),
  );
}

/** @type {(store: Store) => string} */
const zoneOf = (store) => store.labels.find(([key]) => key.toLowerCase() === "zone")?.[1] ?? "";

/** @type {(state: State) => void} */
export function showNodes(state) {
  const zones = [...new Set(state.stores.map(zoneOf))].sort().map((zone) => {
    const cards = state.stores.filter((store) => zoneOf(store) === zone).map((store) => nodeCard(store, state));
    const group = element("div", "zone", element("h3", "", zone ? `Zone ${zone}` : "No zone label"));
    group.append(element("div", "nodes", ...cards));
    group.style.flexGrow = String(cards.length);
    return group;
  });
  byId("zones").replaceChildren(...zones);
}
