// Starts a real kube-apiserver on a member, and gives it the objects of a small application.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { request as httpsRequest } from 'node:https';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';

import { TOOLS, base64, certificate, eventually, freePort, run, scratch } from './members.mjs';

export const PASSWORD = 'correct horse';
export const DEPLOYMENT = '/apis/apps/v1/namespaces/shop/deployments/web';

/** Returns a function that calls the API server, and returns its JSON. */
export async function startApiServer(member) {
  const [[, cert, , key], port, token] = [certificate(1), await freePort(), randomBytes(16).toString('hex')];
  const file = (name, content) => (writeFileSync(join(scratch, name), content), join(scratch, name));
  const encryption = {
    apiVersion: 'apiserver.config.k8s.io/v1',
    kind: 'EncryptionConfiguration',
    resources: [
      {
        resources: ['podtemplates'],
        providers: [{ aescbc: { keys: [{ name: 'key1', secret: base64(randomBytes(32)) }] } }],
      },
    ],
  };
  const log = join(scratch, 'api-server.log');
  run(
    [
      join(TOOLS, 'kube-apiserver/kube-apiserver'),
      `--etcd-servers=${member.client}`,
      '--bind-address=127.0.0.1',
      `--secure-port=${port}`,
      `--tls-cert-file=${cert}`,
      `--tls-private-key-file=${key}`,
      `--token-auth-file=${file('tokens.csv', `${token},admin,admin,system:masters\n`)}`,
      '--authorization-mode=RBAC',
      '--service-cluster-ip-range=10.96.0.0/24',
      '--service-account-issuer=daymark',
      `--service-account-key-file=${cert}`,
      `--service-account-signing-key-file=${key}`,
      // Kubernetes refuses a loopback address as the endpoint of its own service.
      '--advertise-address=127.0.0.1',
      '--endpoint-reconciler-type=none',
      // No controller creates the accounts of pods here.
      '--disable-admission-plugins=ServiceAccount',
      '--feature-gates=CBORServingAndStorage=true',
      `--encryption-provider-config=${file('encryption.json', JSON.stringify(encryption))}`,
    ],
    log,
  );
  const ca = readFileSync(cert);
  async function api(path, method = 'GET', body = undefined) {
    const type = method === 'PATCH' ? 'application/strategic-merge-patch+json' : 'application/json';
    const headers = { authorization: `Bearer ${token}`, 'content-type': type, 'user-agent': 'kubectl' };
    const request = httpsRequest({ host: '127.0.0.1', port, path, method, headers, ca });
    const [response] = await once(request.end(JSON.stringify(body)), 'response');
    const answer = await text(response);
    assert.ok(response.statusCode < 300, `${method} ${path}: ${answer}`);
    return answer.startsWith('{') ? JSON.parse(answer) : answer;
  }
  await eventually(() => api('/readyz')).catch((error) => assert.fail(`${error}\n${readFileSync(log)}`));
  /** Starts the controllers that empty a Namespace, and that delete objects without an owner. */
  api.startControllers = () => {
    const cluster = { server: `https://127.0.0.1:${port}`, 'certificate-authority': cert };
    const configuration = {
      clusters: [{ name: 'it', cluster }],
      users: [{ name: 'it', user: { token } }],
      contexts: [{ name: 'it', context: { cluster: 'it', user: 'it' } }],
      'current-context': 'it',
    };
    const program = join(TOOLS, 'kube-apiserver/kube-controller-manager');
    const flags = ['--controllers=namespace,garbagecollector', '--secure-port=0'];
    const kubeconfig = `--kubeconfig=${file('kubeconfig', JSON.stringify(configuration))}`;
    return run([program, kubeconfig, ...flags], log);
  };
  return api;
}

/** Creates the namespace `shop` with objects in protobuf, JSON and CBOR, and one that is encrypted. */
export async function createShop(api) {
  const create = (apiVersion, kind, name, fields, metadata = {}) => {
    const isOfCluster = ['Namespace', 'Node', 'CustomResourceDefinition'].includes(kind);
    const group = `${apiVersion === 'v1' ? '/api' : '/apis'}/${apiVersion}${isOfCluster ? '' : '/namespaces/shop'}`;
    const object = { apiVersion, kind, metadata: { name, ...metadata }, ...fields };
    return api(`${group}/${kind.toLowerCase()}s`, 'POST', object);
  };
  const labels = { app: 'web' };
  const container = {
    name: 'web',
    image: 'registry.example.org/shop/web:1.9.4',
    ports: [{ name: 'http', containerPort: 8080 }],
    env: [{ name: 'REGION', value: 'eu-west' }],
    resources: { requests: { cpu: '250m', memory: '256Mi' } },
    readinessProbe: { httpGet: { path: '/ready', port: 'http' } },
    securityContext: { runAsUser: 0, privileged: false },
  };
  const template = { metadata: { labels }, spec: { containers: [container] } };
  await create('v1', 'Namespace', 'shop');
  await create('v1', 'Node', 'worker-1', {
    status: { capacity: { cpu: '8' }, conditions: [{ type: 'Ready', status: 'True' }] },
  });
  await create('apps/v1', 'Deployment', 'web', { spec: { replicas: 2, selector: { matchLabels: labels }, template } });
  await create('v1', 'Pod', 'web-7d9c6b5f4-x2k9p', { spec: template.spec }, { labels });
  await create('v1', 'Service', 'web', { spec: { selector: labels, ports: [{ port: 80, targetPort: 8080 }] } });
  await create('v1', 'ConfigMap', 'web', { data: { 'app.ini': '[web]\nthreads = 4\n' }, binaryData: { icon: '/w==' } });
  await create('v1', 'PodTemplate', 'web', { template });
  const involvedObject = { kind: 'Pod', namespace: 'shop', name: 'web-7d9c6b5f4-x2k9p' };
  await create('v1', 'Event', 'web.1', { involvedObject, reason: 'Pulled', lastTimestamp: '2026-01-02T03:04:05Z' });
  const stringData = { user: 'shop', password: PASSWORD };
  const annotations = { 'kubectl.kubernetes.io/last-applied-configuration': JSON.stringify({ stringData }) };
  await create('v1', 'Secret', 'database', { stringData }, { annotations });
  const schema = { openAPIV3Schema: { type: 'object', 'x-kubernetes-preserve-unknown-fields': true } };
  await create('apiextensions.k8s.io/v1', 'CustomResourceDefinition', 'carts.example.org', {
    spec: {
      group: 'example.org',
      scope: 'Namespaced',
      names: { kind: 'Cart', plural: 'carts' },
      versions: [{ name: 'v1', served: true, storage: true, schema }],
    },
  });
  await eventually(() => api('/apis/example.org/v1/carts'));
  await create('example.org/v1', 'Cart', 'first', { spec: { items: [{ name: 'tea', price: 2.5, stock: -3 }] } });
}

/** Changes the Deployment as a rollout does. Returns the revision. */
export async function rollOut(api) {
  const container = {
    name: 'web',
    image: 'registry.example.org/shop/web:1.10.0',
    env: [{ name: 'CACHE', value: 'on' }],
  };
  const spec = { replicas: 3, template: { spec: { containers: [container] } } };
  return (await api(DEPLOYMENT, 'PATCH', { spec })).metadata.resourceVersion;
}
