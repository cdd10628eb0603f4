// Deleting all keys with a prefix, after showing how many there are.

import { Refused, describe, query, readPage, send } from "./api.js";
import { code, confirmed, hint, incomplete, make } from "./dom.js";
import { decoded, marked, named, number, plural } from "./format.js";
import { bucketPath, listKeys } from "./kv.js";
import { bucketNamed } from "./session.js";

const COUNT_MAX = 100000;
const COUNT_TIMEOUT_MS = 20000;
const EXAMPLES = 5;

/** `isPartial` means that there may be more keys than `count`. */
async function countKeys(bucket, prefix, onProgress) {
  const until = performance.now() + COUNT_TIMEOUT_MS;
  const examples = [];
  let [count, cursor, warning] = [0, null, null];
  do {
    onProgress(`Counting the keys in ${prefix}: ${number(count)}…`);
    const page = await listKeys(bucket, { prefix, cursor, limit: 10000 });
    examples.push(...page.keys.slice(0, EXAMPLES - examples.length).map((entry) => named(decoded(entry, "key"))));
    count += page.keys.length;
    ({ cursor } = page);
    warning ??= page.warning;
  } while (cursor && count < COUNT_MAX && performance.now() < until);
  return { count, examples, warning, isPartial: Boolean(cursor || warning) };
}

async function deleteKeys(bucket, prefix, onProgress) {
  let [deleted, cursor, warning] = [0, null, null];
  try {
    do {
      onProgress(`Deleting ${prefix}: ${plural(deleted, "key")} so far…`);
      const step = await send("DELETE", `${bucketPath(bucket)}?${query({ prefix, cursor, limit: 1000, deadline: "10s" })}`).then(readPage);
      if (step.deleted === 0 && step.cursor && step.cursor === cursor) throw new Refused("No progress", "The next key could not be deleted.");
      deleted += step.deleted;
      ({ cursor } = step);
      warning ??= step.warning;
    } while (cursor);
    return { deleted, warning };
  } catch (error) {
    throw new Refused(`The folder was not fully deleted: at least ${plural(deleted, "key")} went`, describe(error), error.status);
  } finally {
    document.dispatchEvent(new CustomEvent("folder-deleted", { detail: { bucket } }));
  }
}

/** Returns the number of `deleted` keys and the node's `warning`, or null if the user cancels. */
export async function deleteFolder(bucket, prefix, onProgress) {
  if (!bucketNamed(bucket)?.ordered) throw new Refused("Nothing was deleted", "Folders can be deleted only in an ordered bucket.");
  const { count, examples, warning, isPartial } = await countKeys(bucket, prefix, onProgress);
  if (count === 0 && !isPartial) throw new Refused("Nothing was deleted", `No key begins with ${prefix}.`);
  const amount = `${isPartial ? "at least " : ""}${plural(count, "key")}`;
  const agreed = await confirmed(`Delete ${amount}?`, `Delete ${amount}`,
    make("p", {}, "This deletes every key that begins with ", code(marked(prefix)), ` from the bucket ${bucket}, including any written since this count. It cannot be undone.`),
    make("ul", {}, examples.map((name) => make("li", {}, code(name)))), count > examples.length && hint(`and ${number(count - examples.length)} more`),
    incomplete(warning));
  return agreed ? deleteKeys(bucket, prefix, onProgress) : null;
}
