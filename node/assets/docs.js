// Swagger UI on this node's own document; it asks no other host, also not the one that draws its badge.
window.ui = SwaggerUIBundle({
  url: "/openapi.json",
  dom_id: "#swagger-ui",
  deepLinking: true,
  validatorUrl: null,
  presets: [SwaggerUIBundle.presets.apis],
  // Signing in to the console also signs in here.
  onComplete() {
    const token = sessionStorage.getItem("torc-token");
    if (token) window.ui.preauthorizeApiKey("token", token);
  },
});
