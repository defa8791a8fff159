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
/** In each of these, a credential follows the first group. */
const PREFIXED_SECRETS = [
  /(:\/\/[^\s/:"']{0,256}:)[^\s/"']+(?=@)/g,
  /(:\/\/)[\w-]{20,}(?=:?@)/g,
  /(\bBearer )(?![A-Za-z][a-z]*\b(?![-=]))[\w.~+/=-]{12,}/g,
  /(\/services\/T\w+\/B\w+\/|\/api\/webhooks\/\d+\/|\/bot\d+:)[\w-]+/g,
  /(\b(?:[sr]k_(?:live|test)_|whsec_|xox[abps]-|gh[ops]_|github_pat_))[\w-]+/g,
  /(\b(?:sk-|AIza))[\w-]{20,}/g,
];
/** A name that is given a value, as in code, JSON, a header or a command. The value starts where the match ends. */
const LABEL =
  /(?<![\w-])(?:((?:(?:API|[Aa]pi) )?[\w-]{1,64})\\?["']?(: ?|=| = )|(--[\w-]{1,64}) (?!-))(?:b?\\?["'])?(?:(?:Bearer|Basic|Token) )?/g;
const VALUE = /(?<=["'])[^\s"'\\]+|[^\s"'\\,;&(){}[\]<>=][^\s"'\\,;&)}\]]*/y;
/** Ends at any character after which a URL, a command or a sentence can continue. */
const SHORT_VALUE = /(?:[\w.~+/%!*^@-]|\$(?![({]|IFS))+=*/y;
/** After a colon, these say what is wrong with a credential, as in "token: expired". */
const WORDS = /^(?:[A-Za-z][a-z]{0,12}(?:_[a-z]+)*|[A-Z]{1,12}(?:_[A-Z]+)*|\d{1,7})[.:]?$/;
const FURTHER_CREDENTIAL = /(^|[_-])(pwd|jwt|bearer)$|(auth|signing|encryption).?key$|^token$/i;
const URL_KEY = /^(key|sig|appid|(.*-)?signature)$/i;
const URL_KEY_LENGTH_MIN = 16;
const CURRENCY = /^[A-Z]{2,5}$/;
const COMMENT_OR_STRING = /\/\*.*?\*\/|\/\/[^\n]*|(["'`])(?:\\.|(?!\1)[^\\])*\1/gs;
const BARE_ARROW_PARAMETER = /^(?:async\s+)?([\w$]+)\s*=>/;

/** For text that only people read, where masking too much does no harm. */
export const isSecretName = (name: string): boolean => SECRET.test(name);
/** For data that a handler gets back, where `author` and `maxTokens` must stay. */
export const isCredentialName = (name: string): boolean => CREDENTIAL.test(name);

/**
 * Masks the credentials in URLs, connection strings, headers and JSON.
 * Stored digests depend on the result, so add any new form to `maskError` instead.
 */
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

/** Like `maskText`, but also masks the keys of a well-known form, and any value after the name of a credential. */
export const maskError = (text: string): string => maskValues(maskText(text), VALUE);

/**
 * Masks the credentials in JSON data, and as little else as possible. Numbers and the structure always stay.
 * A model may have written a text, so a mask within it never covers more than one word.
 */
export function maskForApprover(data: unknown, name = "", isInSecret = false): unknown {
  const isSecret = isInSecret || grantsAccess(name);
  if (Array.isArray(data)) return data.map((each, at) => maskForApprover(each, nameOfItem(data, at), isSecret));
  if (typeof data === "object" && data !== null) {
    return Object.fromEntries(Object.entries(data).map(([key, each]) => [key, maskForApprover(each, key, isSecret)]));
  }
  if (typeof data !== "string" || !data) return data;
  const isCurrency = /token$/i.test(name) && CURRENCY.test(data);
  return isSecret && !isCurrency ? MASK : maskValues(data, SHORT_VALUE);
}

const grantsAccess = (name: string): boolean =>
  FURTHER_CREDENTIAL.test(name) || (isCredentialName(name) && !REFERENCE.test(name));

/** An item can name the next, as in `["Authorization", "..."]` or `["login", "--token", "..."]`. */
function nameOfItem(items: unknown[], at: number): string {
  const [name, value] = [items[at - 1], items[at]];
  if (typeof name !== "string" || typeof value !== "string" || !/^(?!--)(\w+ )?\S+$/.test(value)) return "";
  return /^[\w-]{1,64}$/.test(name) && (items.length === 2 || name.startsWith("--")) ? name : "";
}

/** Masks each credential that a prefix or a name announces, as far as `valueForm` matches. */
function maskValues(whole: string, valueForm: RegExp): string {
  const maskStart = (all: string, prefix: string): string => {
    const value = matchAt(valueForm, all, prefix.length);
    return value ? prefix + MASK + all.slice(prefix.length + value.length) : all;
  };
  let text = whole.replace(BASIC, (each) => (isBasicCredential(each) ? MASK : each));
  for (const form of PREFIXED_SECRETS) text = text.replace(form, maskStart);

  let masked = "";
  let end = 0;
  for (const label of text.matchAll(LABEL)) {
    const value = label.index >= end ? findSecretAfter(label, valueForm) : "";
    if (!value) continue;
    const start = label.index + label[0].length;
    masked += text.slice(end, start) + MASK;
    end = start + value.length;
  }
  return masked + text.slice(end);
}

function findSecretAfter(label: RegExpExecArray, valueForm: RegExp): string {
  const { input, index } = label;
  const name = label[1] ?? label[3] ?? "";
  const isUrlKey = URL_KEY.test(name) && /[?&]/.test(input.charAt(index - 1));
  if (!isUrlKey && !grantsAccess(name)) return "";
  const value = matchAt(valueForm, input, index + label[0].length);
  // A short key, or a path, names a thing.
  const namesThing = /^key$/i.test(name) && (value.length < URL_KEY_LENGTH_MIN || value.includes("/"));
  const isProse = label[2]?.startsWith(":") && WORDS.test(value);
  return namesThing || isProse || value.startsWith(MASK) ? "" : value;
}

function matchAt(stickyForm: RegExp, text: string, at: number): string {
  stickyForm.lastIndex = at;
  return stickyForm.exec(text)?.[0] ?? "";
}

const isBasicCredential = (text: string): boolean => /^[ -~]+:[ -~]*$/.test(Buffer.from(text, "base64").toString());

/** Returns whether a text has a password or a key in a known form. A signed URL or a link with a token does not count. */
export function hasSecret(whole: string): boolean {
  const text = whole.replace(SIGNED_QUERY, "");
  if (text.match(QUERY_NAME)?.some((name) => isCredentialName(name) && !REFERENCE.test(name))) return true;
  if (text.match(BASIC)?.some(isBasicCredential)) return true;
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
export function listParameters(source: string): string[] {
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
