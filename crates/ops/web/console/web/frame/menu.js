/** @file The pages in menu order. Pressing `g` and then the first letter of a title opens that page. */
import { Backups } from "../pages/backups.js";
import { Cluster } from "../pages/cluster.js";
import { Keys } from "../pages/keys.js";
import { Leases } from "../pages/leases.js";
import { Overview } from "../pages/overview.js";
import { Space } from "../pages/space.js";
import { Traffic } from "../pages/traffic.js";
import { Users } from "../pages/users.js";
import { Watch } from "../pages/watch.js";

const PAGES = { Overview, Cluster, Keys, Space, Traffic, Watch, Leases, Backups, Users };

export const MENU = Object.entries(PAGES).map(([title, View]) => {
  const name = title.toLowerCase();
  return { name, title, View, href: View === Overview ? "#/" : `#/${name}` };
});
