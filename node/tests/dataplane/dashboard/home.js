// Stands in for the host behind the page. Host nas has `host_access`, a keep-alive connection and a port that Docker
// publishes. Host laptop was shut down after its last report. A test may change `window.answers`.
(() => {
  const endpoint = (name, rest) => ({ id: name, name, netns: name, network: 'shop', addresses: [], published: [], ...rest });
  const backend = (service, ...published) => endpoint(`${service}-1`, { service, serves: true, published });
  const own = [endpoint('host-11111111', { netns: 'host' }), backend('proxy', '443-443:8443-8443/tcp'), backend('web')];
  const hosts = [
    { id: '1'.repeat(32), name: 'nas', state: 'alive', endpoints: own },
    { id: '2'.repeat(32), name: 'laptop', state: 'failed', is_shut_down: true, endpoints: [backend('job')] },
  ];
  const flows = [['proxy', 'web', 900, 0], ['web', 'proxy', 600, 0], ['host-11111111', 'web', 700, 500]]
    .map(([from, to, bytes, opened]) => ({ network: 'shop', from, to, bytes_per_s: bytes, opened_per_1000_s: opened }));
  const answers = {
    '/overview': { version: 1, now_us: Date.now() * 1000, host: hosts[0].id, hosts, flows, uncounted: [], problems: [], events: [] },
    '/v1/networks': [{ name: 'shop', driver: 'overlay' }],
    '/v1/services': [['proxy', 1], ['web', 1], ['job', 0]]
      .map(([name, all]) => ({ name, network_name: 'shop', vips: [], ports: [], state: { state: 'ready' }, backends: { all, ready: all } })),
  };
  Object.assign(window, { answers, rounds: 0 });
  window.fetch = async (path) => {
    if (path.startsWith('/overview')) window.rounds += 1;
    return Response.json(answers[path.split('?')[0]] ?? []);
  };
})();
