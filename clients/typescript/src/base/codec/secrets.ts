/** Recognizes credentials in the values that the client stores or shows. */

export const MASK = "***";

const SECRET = /passw|secret|token|auth|credential|cookie|api.?key|private.?key/i;
const CREDENTIAL =
  /(passw(or)?d|passphrase|secret|token|authorization|credentials?|cookies?|(api|private|secret|access|subscription).?key|^auth|^pass)$/i;
const URL_PASSWORD = /(:\/\/[^\s/:@]*:)[^\s/]+@/g;
const PARAMETER = /(?<=^|[?&;\s])([\w.-]{1,40})=[^\s&;#"']+/g;
const JSON_FIELD = /"([\w.-]{1,40})"(\s*:\s*)"[^"\\]*(?:\\.[^"\\]*)*"/g;
const SCHEME = /\b(Bearer|(?<=[Aa]uthorization: )\w+) [\w.~+/=-]{8,}/g;
/** Each match of the four patterns above needs one of these texts. */
const SECRET_MARKERS = ["://", "=", '"', "Bearer ", "uthorization: "];
const KNOWN_KEY = /\b(?:(?:[sr]k_(?:live|test)_|whsec_|xox[abps]-|gh[ops]_|github_pat_)[\w-]|(?:sk-|AIza)[\w-]{20})/;
const SECRET_FORMS = [
  KNOWN_KEY,
  /:\/\/(?:[^\s/:"']{0,256}:(?!\*{3}|\$\{|<)[^\s/"']+|[\w-]{20,}:?)@/,
  /(?<!\(|, )\b(?:password|pwd)=(?!\*{3}|\$\{|<)[^\s&;"'\\)]/i,
  /\bBearer (?![A-Za-z][a-z]*\b(?![-=]))[\w.~+/=-]{12}/,
  /(?:\/services\/T\w+\/B\w+\/|\/api\/webhooks\/\d+\/|\/bot\d+:)[\w-]/,
];
const SIGNED_QUERY = /\?(?:[^\s"'?]*&)?(?:sig|(?:[\w-]*-)?signature)=[^\s"']*/gi;
const QUERY_NAME = /(?<=[?&])[\w.-]{1,64}(?==[^\s&#"'])/g;
const BASIC = /(?<=\bBasic )(?:[A-Za-z\d+/=]{4}){2,}/g;
/** These tokens name one thing or a position. */
const REFERENCE = /(^|(page|next|continuation|sync|card|payment|idempotency|fencing|current).?)token$/i;
const COMMENT_OR_STRING = /\/\*.*?\*\/|\/\/[^\n]*|(["'`])(?:\\.|(?!\1)[^\\])*\1/gs;
const BARE_ARROW_PARAMETER = /^(?:async\s+)?([\w$]+)\s*=>/;

/** For text that only people read, where masking too much does no harm. */
export const isSecretName = (name: string): boolean => SECRET.test(name);
/** For data that a handler gets back, where `author` and `maxTokens` must stay. */
export const isCredentialName = (name: string): boolean => CREDENTIAL.test(name);

/** Masks the credentials in URLs, connection strings, headers and JSON. */
export function maskText(text: string): string {
  // Each call masks its arguments, and this check is much faster than the patterns.
  if (!SECRET_MARKERS.some((marker) => text.includes(marker))) return text;
  const maskParameter = (all: string, name: string, at: number, whole: string): string => {
    const isInUrl = /[?&]/.test(whole.charAt(at - 1));
    const isUrlKey = isInUrl && /^(key|sig)$|signature$/i.test(name);
    return isCredentialName(name) || isUrlKey ? `${name}=${MASK}` : all;
  };
  return text
    .replace(URL_PASSWORD, `$1${MASK}@`)
    .replace(PARAMETER, maskParameter)
    .replace(JSON_FIELD, (all, name, colon) => (isCredentialName(name) ? `"${name}"${colon}"${MASK}"` : all))
    .replace(SCHEME, `$1 ${MASK}`);
}

/** Returns whether a text has a password or a key in a known form. A signed URL or a link with a token does not count. */
export function hasSecret(whole: string): boolean {
  const text = whole.replace(SIGNED_QUERY, "");
  if (text.match(QUERY_NAME)?.some((name) => isCredentialName(name) && !REFERENCE.test(name))) return true;
  if (text.match(BASIC)?.some((each) => /^[ -~]+:[ -~]*$/.test(Buffer.from(each, "base64").toString()))) return true;
  return SECRET_FORMS.some((form) => form.test(text));
}

/** Masks the value of a pair such as `["Authorization", "..."]`, and those in a flat list of such pairs. */
export function maskPairs(items: readonly unknown[], isSecret: (name: string) => boolean): readonly unknown[] {
  const isName = (item: unknown) => typeof item === "string" && /^[\w-]{1,40}$/.test(item) && isSecret(item);
  if (items.length % 2 !== 0) return items;
  const isSecretValue = (at: number) => at % 2 === 1 && isName(items[at - 1]);
  return items.map((item, at) => (isSecretValue(at) ? MASK : item));
}

/** Returns the positions of a function's parameters whose names suggest a secret. Minified code has no such names. */
export function findSecretParameters(source: string): Set<number> {
  const positions = new Set<number>();
  for (const [at, name] of listParameters(source).entries()) {
    if (isSecretName(name)) positions.add(at);
  }
  return positions;
}

/** Returns the names of a function's parameters. A destructured parameter has a blank name. */
function listParameters(source: string): string[] {
  const code = source.replace(COMMENT_OR_STRING, "");
  const list = BARE_ARROW_PARAMETER.exec(code)?.[1] ?? code.slice(code.indexOf("(") + 1);
  let depth = 0;
  // The text outside nested brackets, in which every comma separates two parameters.
  let outermost = "";
  for (const character of list) {
    if ("([{".includes(character)) depth++;
    else if (")]}".includes(character)) depth--;
    else if (depth === 0) outermost += character;
    if (depth < 0) break; // This parenthesis closes the list.
  }
  return outermost.split(",").map((each) => each.replace(/=.*/s, ""));
}
