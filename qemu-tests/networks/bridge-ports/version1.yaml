version: 1
config:
  - {type: physical, name: enp3s0}
  - {type: physical, name: enp4s0}
  - type: bridge
    name: br0
    bridge_interfaces: [enp3s0, enp4s0]
    subnets: [{type: dhcp}]
    params:
      bridge_ageing: 250
      bridge_bridgeprio: 22
      bridge_fd: 4
      bridge_hello: 1
      bridge_maxage: 10
      bridge_stp: "off"
      bridge_pathcost: [enp3s0 50, enp4s0 75]
      bridge_portprio: [enp3s0 28]
