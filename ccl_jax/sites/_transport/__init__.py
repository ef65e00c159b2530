"""Encrypted, reconnecting links between neighbouring sites, on gRPC.

This package moves bytes and NumPy arrays, and knows nothing about models or training.

  identity     private keys and self-signed certificates
  site_file    the shared file with names, addresses, certificates and the graph
  frames       the units that are sent on a connection
  formats      the encoding and validation of message contents
  payloads     the bytes of large messages, which are not copied
  packing      compact encodings of compressed tensors
  link         the ordered messages between two sites, which survive lost connections
  outages      the time for which a neighbour has held up training
  board        the row in which each process describes itself to all others
  failures     the reason why a site leaves, which is passed on to the others
  comparison   the differences between the settings of the sites
  session      the protocol of one connection
  node         one site's gRPC server and clients
  diagnosis    the reason why a neighbour cannot be reached
"""
