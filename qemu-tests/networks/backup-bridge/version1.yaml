version: 1
config:
  - type: bond
    name: bond1
    bond_interfaces: [eno1, eno2]
    params:
      bond-mode: active-backup
      bond-primary: eno2
      bond-arp-interval: 500
      bond-arp-ip-target: 198.51.100.1 198.51.100.2
      bond-arp-validate: all
      bond-fail-over-mac: active
      bond-num-grat-arp: 3
      bond-primary-reselect: better
  - {type: vlan, name: bond1.7, vlan_link: bond1, vlan_id: 7, mtu: 1400}
  - type: bridge
    name: br0
    bridge_interfaces: [bond1.7]
    subnets: [{type: static6, address: "2001:db8::10/64"}]
  - {type: route, destination: "::/0", gateway: "2001:db8::1"}
