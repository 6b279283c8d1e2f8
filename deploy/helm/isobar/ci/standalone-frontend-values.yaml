standaloneFrontend: true
regions:
- {name: eu, endpoints: ['http://isobar.monitoring:9090']}
