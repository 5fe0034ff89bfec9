network:
  version: 2
  ethernets:
    fast: {match: {name: "enp*", driver: ice}}
    eno1: {dhcp4: true}
  bonds:
    bond0:
      interfaces: [fast]
      parameters:
        mode: balance-alb
        mii-monitor-interval: 1s
        up-delay: 2000
        down-delay: 3000ms
        min-links: 1
        ad-select: bandwidth
        all-members-active: true
        arp-all-targets: all
        packets-per-member: 2
        resend-igmp: 4
        learn-packet-interval: 5
  bridges:
    br0: {interfaces: [bond0], parameters: {forward-delay: 2}}
    br1: {addresses: [203.0.113.1/24]}
  vlans:
    storage: {id: 20, link: eno1, addresses: [198.51.100.5/24], macaddress: "02:00:00:00:00:20"}
    backup: {id: 30, link: eno1, dhcp4: true, dhcp4-overrides: {route-metric: 300}}
