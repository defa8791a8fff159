/** Bounds the memory of what the client remembers about past calls. */

const ENTRIES_MAX = 10_000;

/** Sets an entry, and forgets the oldest one if the map is full. */
export function remember<Key, Value>(map: Map<Key, Value>, key: Key, value: Value): void {
  map.delete(key);
  map.set(key, value);
  if (map.size > ENTRIES_MAX) map.delete(map.keys().next().value as Key);
}
