/** Options of a test server. If it closed idle connections, a request that reuses one just then would be in doubt. */
export const KEEP_CONNECTIONS = { keepAliveTimeout: 0 };
