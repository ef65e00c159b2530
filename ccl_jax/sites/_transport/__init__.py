"""Encrypted, reconnecting links between neighbouring sites, on gRPC.

This package moves bytes and NumPy arrays, and knows nothing about models or training.

  identity       private keys and self-signed certificates
  site_file      the shared file with names, addresses, certificates and the graph
  frames         the units that are sent on a connection
  formats        the encoding and validation of message contents
  payloads       the bytes of large messages, which are not copied
  packing        compact encodings of compressed tensors
  link           the ordered messages between two sites, which survive lost connections
  outages        the time for which a neighbour has held up training
  roster         the facts about all sites, which are forwarded along the edges
  quorum         whether enough sites are connected to continue gossip without a neighbour
  stop_requests  the step at which the sites end a run early
  failures       the reason why a site leaves, which is passed on to the others
  handover       the stages of a program, and what a site offers to a neighbour at an earlier one
  comparison     the differences between the settings of two sites
  session        the protocol of one connection
  node           one site's gRPC server and clients
  diagnosis      the reason why a neighbour cannot be reached
"""
