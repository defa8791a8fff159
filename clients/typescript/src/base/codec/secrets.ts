/** Recognizes credentials in the values that the client stores or shows. */

export const MASK = "***";

const SECRET = /passw|secret|token|auth|credential|cookie|api.?key|private.?key/i;
const CREDENTIAL =
  /(passw(or)?d|passphrase|secret|token|authorization|credentials?|cookies?|(api|private|secret|access|subscription).?key|^auth|^pass)$/i;
const URL_PASSWORD = /(:\/\/[^\s/:@]*:)[^\s/]+@/g;
const PARAMETER = /(?<=^|[?&;\s])([\w.-]{1,40})=[^\s&;#"']+/g;
const JSON_FIELD = /"([\w.-]{1,40})"(\s*:\s*)"[^"\\]*(?:\\.[^"\\]*)*"/g;
const SCHEME = /\b(Bearer|(?<=[Aa]uthorization: )\w+) [\w.~+/=-]{8,}/g;

/** For text that only people read, where masking too much does no harm. */
export const isSecretName = (name: string): boolean => SECRET.test(name);
/** For data that a handler gets back, where `author` and `maxTokens` must stay. */
export const isCredentialName = (name: string): boolean => CREDENTIAL.test(name);

/** Masks the credentials in URLs, connection strings, headers and JSON. */
export function maskText(text: string): string {
  const maskParameter = (all: string, name: string, at: number, whole: string): string => {
    const isInUrl = /[?&]/.test(whole.charAt(at - 1));
    return isCredentialName(name) || (isInUrl && /^(key|sig)$|signature$/i.test(name)) ? `${name}=${MASK}` : all;
  };
  return text
    .replace(URL_PASSWORD, `$1${MASK}@`)
    .replace(PARAMETER, maskParameter)
    .replace(JSON_FIELD, (all, name, colon) => (isCredentialName(name) ? `"${name}"${colon}"${MASK}"` : all))
    .replace(SCHEME, `$1 ${MASK}`);
}

/** Masks the value of a pair such as `["Authorization", "..."]`, and those in a flat list of such pairs. */
export function maskPairs(items: readonly unknown[], isSecret: (name: string) => boolean): readonly unknown[] {
  const isName = (item: unknown) => typeof item === "string" && /^[\w-]{1,40}$/.test(item) && isSecret(item);
  return items.length % 2 ? items : items.map((item, at) => (at % 2 && isName(items[at - 1]) ? MASK : item));
}

/** Returns the positions of a function's parameters whose names suggest a secret. Minified code has no such names. */
export function findSecretParameters(source: string): Set<number> {
  const code = source.replace(/\/\*.*?\*\/|\/\/[^\n]*|(["'`])(?:\\.|(?!\1)[^\\])*\1/gs, "");
  const list = /^(?:async\s+)?([\w$]+)\s*=>/.exec(code)?.[1] ?? code.slice(code.indexOf("(") + 1);
  let depth = 0;
  let outermost = "";
  for (const character of list) {
    if ("([{".includes(character)) depth++;
    else if (")]}".includes(character)) depth--;
    else if (depth === 0) outermost += character;
    if (depth < 0) break;
  }
  return new Set(outermost.split(",").flatMap((each, at) => (isSecretName(each.replace(/=.*/s, "")) ? [at] : [])));
}
