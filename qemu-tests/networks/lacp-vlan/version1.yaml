version: 1
config:
  - {type: physical, id: left, name: left, mac_address: "02:00:00:00:00:01", subnets: [{type: manual}]}
  - {type: physical, id: right, name: right, mac_address: "02:00:00:00:00:02"}
  - type: bond
    name: bond0
    bond_interfaces: [left, right]
    mac_address: "02:00:00:00:00:01"
    mtu: 9000
    params: {bond-mode: 802.3ad, bond-lacp-rate: fast, bond_miimon: 100, bond-xmit-hash-policy: layer3+4}
    subnets: [{type: dhcp4}]
  - type: vlan
    name: vlan210
    vlan_link: bond0
    vlan_id: 210
    subnets: [{type: static, address: 192.0.2.10/24, gateway: 192.0.2.1}]
  - {type: nameserver, interface: vlan210, address: [192.0.2.53]}
