network:
  version: 2
  ethernets: {enp3s0: {}, enp4s0: {}}
  bridges:
    br0:
      interfaces: [enp3s0, enp4s0]
      dhcp4: true
      parameters:
        ageing-time: 250
        priority: 22
        forward-delay: 4
        hello-time: 1
        max-age: 10
        stp: false
        path-cost: {enp3s0: 50, enp4s0: 75}
        port-priority: {enp3s0: 28}
