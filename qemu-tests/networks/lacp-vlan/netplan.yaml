network:
  version: 2
  ethernets:
    left: {match: {macaddress: "02:00:00:00:00:01"}}
    right: {match: {macaddress: "02:00:00:00:00:02"}}
  bonds:
    bond0:
      interfaces: [left, right]
      macaddress: "02:00:00:00:00:01"
      mtu: 9000
      dhcp4: true
      parameters: {mode: 802.3ad, lacp-rate: fast, mii-monitor-interval: 100, transmit-hash-policy: layer3+4}
  vlans:
    vlan210:
      id: 210
      link: bond0
      addresses: [192.0.2.10/24]
      routes: [{to: default, via: 192.0.2.1}]
      nameservers: {addresses: [192.0.2.53]}
