// What each replica has of a key.

import { getJson } from "./api.js";
import { code, link, notice, state, table } from "./dom.js";
import { NONE } from "./format.js";
import { escaped } from "./kv.js";
import { nodeAddress } from "./session.js";

const STATES = {
  holds: ["good", "Has a record"],
  nothing: ["", "Has no record"],
  silent: ["bad", "Did not respond"],
  ring_version: ["warn", "Uses another ring version"],
  not_owner: ["warn", "Is no longer a replica"],
  storage: ["bad", "Failed to read its disk"],
  not_ready: ["warn", "Is not ready"],
};

function row({ id, name, zone, alive, answer, version, hash }) {
  const [mood, text] = answer === "silent" && !alive ? ["bad", "Is down"] : STATES[answer] ?? ["warn", answer];
  return [name ? link(name, nodeAddress(name)) : id, zone || NONE, state(mood, text), code(version ?? NONE), code(hash ?? NONE)];
}

export async function compareReplicas({ bucket, key }) {
  const { agree, owners, partition } = await getJson(`/ring/verify?bucket=${encodeURIComponent(bucket)}&key=${escaped(key)}`);
  const allResponded = owners.every(({ answer }) => ["holds", "nothing"].includes(answer));
  const verdict = agree ? "all replicas agree" : allResponded ? "the replicas differ" : "some replicas could not be compared";
  return [notice(agree ? "good" : "warn", `Partition ${partition}: ${verdict}. A record is a value or a deletion.`),
    table(["Node", "Zone", "State", "Version", "Hash"], owners.map(row))];
}
