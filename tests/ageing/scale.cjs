// Scales the TypeScript client's slots and caches of runs down. NODE_OPTIONS loads this in each thread.

const { prototype } = require("node:module");

const compile = prototype._compile;
prototype._compile = function (source, ...rest) {
  const scaled = source
    .replace(/(const (SEEN|STARTED_REMEMBERED|CACHED_IDS)_MAX) = [\d_]+/, "$1 = 16")
    .replace(/(exports.PENDING_MAX) = 1_000/, "$1 = 200");
  return compile.call(this, scaled, ...rest);
};
