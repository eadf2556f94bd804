// Stands in for the host behind the page: a made-up cluster of `HOSTS` hosts with `EACH` containers. `TROUBLE` is `down`, `firewall`
// or nothing.
(({ HOSTS, EACH, TROUBLE }) => {
  const NETWORKS = ['shop', 'data', 'batch', 'monitoring', 'mail'];
  const NAMES = ['web', 'api', 'cart', 'search', 'postgres', 'redis', 'worker', 'queue', 'prometheus', 'smtp'];
  const names = Array.from({ length: HOSTS > 24 ? 60 : 8 }, (_, n) => NAMES[n % 10] + (n < 10 ? '' : `-${'abcdef'[Math.floor(n / 10)]}`));
  const networkOf = (name) => NETWORKS[[0, 0, 0, 0, 1, 1, 2, 2, 3, 4][names.indexOf(name) % 10]];
  const id = (n) => n.toString(16).padStart(8, '0').repeat(4);
  const now = Date.now() * 1000;
  const hosts = Array.from({ length: HOSTS }, (_, n) => ({
    id: id(n), name: `node-${n + 1}`, address: `192.0.${2 + (n >> 8)}.${n & 255}:7940`, state: TROUBLE === 'down' && n === 1 ? 'failed' : 'alive',
    endpoints: Array.from({ length: EACH + ((n * 7) % EACH) - (EACH >> 1) }, (__, at) => {
      const service = names[(n * 3 + at * (1 + (n % 4))) % names.length];
      const own = { id: `${n} ${at}`, netns: '', name: `${service}.${n * 100 + at + 1}`, network: networkOf(service), addresses: [`10.${n >> 8}.${n & 255}.${at}/16`], published: [] };
      // Who calls a database is on its network, too.
      const isCaller = [1, 2, 6].includes(names.indexOf(service) % 10);
      return [{ ...own, service, serves: true }, ...(isCaller ? [{ ...own, network: 'data' }] : [])];
    }).flat(),
  }));
  const backendOf = (name) => hosts.flatMap((host) => host.endpoints).find(({ service }) => service === name)?.name ?? name;
  const calls = [[0, 1], [0, 3], [1, 2], [1, 4], [2, 5], [6, 7], [6, 4]];
  const flows = names.flatMap((_, n) => (n % 10 ? [] : calls.map(([from, to], at) => ({
    network: networkOf(names[n + to]), from: to === 4 || to === 5 ? backendOf(names[n + from]) : names[n + from], to: names[n + to], bytes_per_s: Math.round(4e6 / (1 + at * at) / (1 + n)), opened_per_1000_s: 900,
  }))));
  const problems = {
    down: [{ cause: 'down', is_fault: true, hosts: [id(1)], lines: [], commands: [{ command: 'systemctl status netnode', hosts: [id(1)] }] }],
    firewall: [{
      cause: 'firewall', is_fault: true, blocks: true, hosts: [id(1)], lines: [{ host: id(1), what: 'ufw drops what comes by UDP port 4789, which overlays need' }],
      commands: [{ command: 'ufw prepend allow proto udp from any to any port 4789', hosts: [id(1)] }],
    }],
  }[TROUBLE] ?? [];
  const events = hosts.slice(0, 40).flatMap((host, n) => host.endpoints.slice(0, 2).map(({ name, network }) => (
    { at_us: now - (1 + (n % 5) ** 3) * 150e6, host, kind: 'endpoint', name, network, action: n % 3 ? 'attached' : 'detached', what: n % 3 ? 'attached' : 'detached' })));
  if (TROUBLE === 'down') events.push({ at_us: now - 70e6, host: hosts[0], kind: 'host', name: hosts[1].name, what: 'failed' });
  const answers = {
    '/overview': { version: 1, period_ms: 2000, now_us: now, host: id(0), hosts, flows, uncounted: [], problems, events: events.map((it) => ({ ...it, host: { name: it.host.name } })) },
    '/ways': hosts.map((host, n) => ({ to: host.id, rtt_us: 200 + n * 10, loss_permille: 0, cut_off: false })),
    '/v1/networks': [...new Set(names.map(networkOf))].map((name, n) => ({ id: id(n), name, driver: 'overlay', created_us: n })),
    '/v1/services': names.map((name) => ({ name, network_name: networkOf(name), vips: ['10.255.0.1'], ports: [], state: { state: 'ready' } })),
  };
  window.asked = 0;
  window.fetch = async (path) => {
    window.asked += 1;
    const answer = answers[path.split('?')[0]];
    return Response.json(path.endsWith('after=1') ? { ...answer, events: [], hosts: hosts.map(({ endpoints, ...host }) => host) } : answer);
  };
})
