// The client for the endpoints in api.py.

/** Build a query string, omitting null, undefined and empty values. */
export const buildQuery = (params = {}) => String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));

/**
 * Call an endpoint and return its JSON. The request is a POST if it has a body.
 * Throws an Error whose `status` is the HTTP status, or 0 if the server is unreachable.
 */
export async function callApi(endpoint, params, body) {
  const request = body && {
    method: "POST",
    headers: { "Content-Type": "application/json", "X-Strategies": "dashboard" },
    body: JSON.stringify(body),
  };
  // Relative to the page, so that any mount path works, and without URL credentials, which fetch() rejects.
  const baseUrl = location.origin + location.pathname;
  const response = await fetch(`${baseUrl}api/${endpoint}?${buildQuery(params)}`, request).catch(() => {
    throw Object.assign(new Error("The dashboard server is unreachable. The data shown is out of date."), { status: 0 });
  });
  const data = await response.json().catch(() => ({ error: response.statusText }));
  if (!response.ok) throw Object.assign(new Error(data.error), { status: response.status });
  return data;
}
