// Finds the calls that a pasted text names. A call that is missed may be repeated, so every line must be accounted for.
//
// A line is understood if it is
//   * a list of ids, each of which only one call has: "4800, order-4802"
//   * a record of one call, which has the id after the same name as in the call: "accepted order=4800 size=4801"
//   * such a record of a call that is not listed, if its id has the form that all listed ids have.

const wordsOf = (text) => text.match(/[\p{L}\p{N}_]+(?:[-.@+][\p{L}\p{N}_]+)*/gu) ?? [];
const formOf = (id) => id.replace(/\d/g, "0");

// "order 48", "order=48" and "order-48" all give "order-48".
function namedIdsOf(text) {
  const words = wordsOf(text);
  const pairs = words.slice(1).map((word, at) => `${words[at]}-${word}`);
  // A word with a digit is an id itself, and not the name of the next word.
  const namedPairs = pairs.filter((_, at) => !/\d/.test(words[at]));
  const startsWithName = (id) => /^[\p{L}_]+-/u.test(id);
  return [...words, ...namedPairs].filter(startsWithName);
}

// `texts` describes the calls. Return the indexes of those that are named, and the lines that name none.
export function readPasted(pasted, texts) {
  const idsOf = (text) => new Set([text, ...wordsOf(text), ...namedIdsOf(text)]);
  const ids = texts.flatMap((text, index) => Array.from(idsOf(text), (id) => ({ id, index })));
  const owners = Map.groupBy(ids, (each) => each.id);
  const isUnique = (id) => owners.get(id)?.length === 1;
  const callsOf = (some) => [...new Set(some.filter(isUnique).map((id) => owners.get(id)[0].index))];
  const forms = texts.map((text) => namedIdsOf(text).filter(isUnique).map(formOf));
  const isUnlisted = (id) => !owners.has(id) && forms.every((own) => own.includes(formOf(id)));

  // Return the calls that a line names, or null if it is not understood.
  function readLine(line) {
    if (isUnique(line)) return callsOf([line]);
    const words = wordsOf(line);
    if (words.every(isUnique)) return callsOf(words);
    const named = callsOf(namedIdsOf(line));
    // A record is about exactly one call, listed or not.
    const unlistedCount = namedIdsOf(line).some(isUnlisted) ? 1 : 0;
    if (named.length + unlistedCount !== 1) return null;
    // In "order 48 and 49", the second number may be a call too. In "size=49", it is known to be something else.
    const rest = line.replace(/\p{L}=\d+/gu, " ");
    const mentioned = callsOf([...wordsOf(rest), ...(rest.match(/\d+/g) ?? [])]);
    return mentioned.every((index) => named.includes(index)) ? named : null;
  }

  const lines = pasted
    .split("\n")
    .filter((line) => wordsOf(line).length)
    .map((line) => ({ line, calls: readLine(line.trim()) }));
  return {
    named: new Set(lines.flatMap((each) => each.calls ?? [])),
    unlisted: lines.filter((each) => each.calls?.length === 0).map((each) => each.line),
    unclear: lines.filter((each) => !each.calls).map((each) => each.line),
  };
}
