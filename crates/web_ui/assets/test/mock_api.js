// Replaces `fetch` with a mock of the HTTP API.

/**
 * `handlers` maps a path below `api/v1/` or `api/v2/` to a function from its parameters to its data.
 * Returns the list to which each request is added.
 */
export function mockApi(handlers) {
  const { Response } = globalThis;
  const requests = [];
  globalThis.fetch = async (address, { body } = {}) => {
    const [, version, path, query] = /api\/(v\d)\/([^?]*)\??(.*)/.exec(address);
    const params = new URLSearchParams(body ?? query);
    requests.push({ path, params });
    try {
      const data = handlers[path](params);
      return Response.json(version === "v1" ? { status: "success", data } : data);
    } catch (error) {
      return Response.json({ status: "error", error: `${path}: ${error.message}` }, { status: 400 });
    }
  };
  return requests;
}
