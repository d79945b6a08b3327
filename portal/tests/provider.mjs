// A certified OpenID provider with a new signing key: node provider.mjs SETTINGS_AS_JSON
import { generateKeyPairSync, randomUUID } from "node:crypto";

const { module, port, portal, groups, algorithm, behind } = JSON.parse(process.argv[2]);
// With a clock that is behind, it issues tokens that have already expired.
const now = Date.now;
if (behind) Date.now = () => now() - behind * 1000;
const { default: Provider } = await import(module);
const { privateKey } = generateKeyPairSync(algorithm === "ES256" ? "ec" : "rsa", {
  modulusLength: 2048,
  namedCurve: "P-256",
});
const client = {
  client_id: "yard",
  client_secret: "a secret+with/signs",
  redirect_uris: [`${portal}auth/callback`],
  grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
  id_token_signed_response_alg: algorithm,
};
new Provider(`http://127.0.0.1:${port}`, {
  clients: [client],
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid: randomUUID() }] },
  features: { deviceFlow: { enabled: true } },
  pkce: { required: () => true },
  ttl: { IdToken: 60 },
  claims: { openid: ["sub"], profile: ["preferred_username", "groups"] },
  findAccount: (_, name) => ({
    accountId: name,
    claims: () => ({ sub: name, preferred_username: name, groups: groups[name] }),
  }),
}).listen(port, "127.0.0.1");
