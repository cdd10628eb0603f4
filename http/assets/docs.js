// Swagger UI on this node's own document; it asks no other host, also not the one that draws its badge.

import { BASE, TOKEN } from "./api.js";

const url = `${location.origin}${BASE}/openapi.json`;

window.ui = SwaggerUIBundle({
  url,
  dom_id: "#swagger-ui",
  deepLinking: true,
  validatorUrl: null,
  presets: [SwaggerUIBundle.presets.apis],
  // The node does not know the path under which a proxy serves it.
  responseInterceptor(response) {
    if (BASE && response.ok && response.url === url) response.text = JSON.stringify({ ...response.body, servers: [{ url: BASE }] });
    return response;
  },
  // Signing in to the console also signs in here.
  onComplete() {
    const token = sessionStorage.getItem(TOKEN);
    if (token) window.ui.preauthorizeApiKey("token", token);
  },
});
