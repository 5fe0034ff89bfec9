network:
  version: 2
  ethernets: {eno1: {}, eno2: {}}
  bonds:
    bond1:
      interfaces: [eno1, eno2]
      parameters:
        mode: active-backup
        primary: eno2
        arp-interval: 500
        arp-ip-targets: [198.51.100.1, 198.51.100.2]
        arp-validate: all
        fail-over-mac-policy: active
        gratuitous-arp: 3
        primary-reselect-policy: better
  vlans:
    bond1.7: {id: 7, link: bond1, mtu: 1400}
  bridges:
    br0:
      interfaces: [bond1.7]
      addresses: ["2001:db8::10/64"]
      routes: [{to: "::/0", via: "2001:db8::1"}]
